//! RangeStream method: returns a range in chunks, all of which are read at the same revision.

use async_stream::try_stream;
use bytes::Bytes;
use stentor_mvcc::Error;
use stentor_mvcc::internal::FirstPairs;
use stentor_node::{LocalState, Reads, SMALL_BYTES, store_status};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use stentor_proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use stentor_state::{StateStore, StateView};
use tonic::Status;

use super::response::{HeldResponse, Responder, Slices};
use crate::failpoints;

/// Number of keys in the first chunk, which is small for a quick start.
const FIRST_KEYS: i64 = 10;

/// Maximum number of keys in a chunk, regardless of their size.
const MAX_KEYS: i64 = 10_000;

/// The field of a `RangeStreamResponse` that has the `RangeResponse`.
const RESPONSE_FIELD: u32 = 1;

/// Refuses ranges that can't be streamed in key order.
pub(super) fn check(request: &RangeRequest) -> Result<(), Status> {
    // A target without an order means ascending.
    if request.sort_order() == SortOrder::Descend || request.sort_target() != SortTarget::Key {
        return Err(unsupported_status("custom sort orders"));
    }

    let has_revision_filter = request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0;
    if has_revision_filter {
        return Err(unsupported_status("revision filters"));
    }
    Ok(())
}

fn unsupported_status(feature: &str) -> Status {
    Status::unimplemented(format!("RangeStream does not support {feature}"))
}

/// Returns the chunks of a range. The last one has the header, the total count and whether there are more keys.
pub(super) async fn chunks(
    local: &LocalState,
    responder: Responder,
    mut request: RangeRequest,
    view: StateView,
) -> Result<Slices, Status> {
    let header = local.header(view.revision());
    if request.revision <= 0 {
        request.revision = view.revision().get();
    }

    // Counting also checks whether the revision can be read. At an old revision, it may have to visit every key.
    let count_request = RangeRequest {
        count_only: true,
        ..request.clone()
    };
    let admission = responder.reads.admission();
    let counted = admission
        .run(SMALL_BYTES, move || view.range(&count_request))
        .await?;
    let count = counted.map_err(store_status)?.count;

    let keys_left = if request.limit > 0 {
        request.limit
    } else {
        i64::MAX
    };
    request.limit = keys_left.min(FIRST_KEYS);
    let range = StreamedRange {
        request,
        keys_left,
        max_chunk_bytes: local.settings.max_request_bytes,
        header,
        count,
    };
    Ok(range.send(responder))
}

/// The part of a range that is still to be sent.
#[derive(Clone)]
struct StreamedRange {
    /// The request for the next chunk.
    request: RangeRequest,
    /// Number of keys until the client's limit is reached.
    keys_left: i64,
    max_chunk_bytes: usize,
    /// The header and the total count, which are sent with the last chunk.
    header: ResponseHeader,
    count: i64,
}

/// One message of the stream.
struct RangeChunk {
    response: HeldResponse,
    keys: i64,
    /// The last key of this chunk, if another chunk follows.
    continues_after: Option<Bytes>,
}

impl StreamedRange {
    fn send(mut self, responder: Responder) -> Slices {
        Box::pin(try_stream! {
            loop {
                let RangeChunk { response, keys, continues_after } = self.read_on_thread(&responder).await?;

                failpoints::BEFORE_RANGE_CHUNK.hit();
                for await slice in responder.clone().respond_with(response, 0).await? {
                    yield slice?;
                }

                let Some(last_key) = continues_after else { break };
                self.advance(&last_key, keys);
            }
        })
    }

    /// Reads the next chunk on a thread, once the read is admitted.
    async fn read_on_thread(&self, responder: &Responder) -> Result<RangeChunk, Status> {
        let range = self.clone();
        let store = responder.store.clone();
        let reads = responder.reads.clone();

        let admission = responder.reads.admission();
        let chunk = admission
            .run(SMALL_BYTES, move || range.read(&store, &reads))
            .await?;
        chunk.map_err(chunk_status)
    }

    fn read(&self, store: &StateStore, reads: &Reads) -> Result<RangeChunk, Error> {
        // A new view is used for each chunk, since a slow client must not delay compaction.
        let FirstPairs {
            mut encoder,
            keys,
            continues_after,
        } = FirstPairs::read(&store.view(), &self.request, self.max_chunk_bytes)?;
        let keys = keys as i64;
        let more = continues_after.is_some();
        let is_last = !more || keys >= self.keys_left;

        let other_fields = if is_last {
            RangeResponse {
                header: Some(self.header),
                kvs: Vec::new(),
                more,
                count: self.count,
            }
        } else {
            RangeResponse::default()
        };
        encoder.nest(&other_fields, RESPONSE_FIELD);

        Ok(RangeChunk {
            response: HeldResponse::new(encoder, reads),
            keys,
            continues_after: if is_last { None } else { continues_after },
        })
    }

    /// Continues after a chunk with this last key and number of keys. The next chunk may have twice as many.
    fn advance(&mut self, last_key: &[u8], keys: i64) {
        self.keys_left -= keys;
        self.request.key = [last_key, b"\0"].concat().into();
        self.request.limit = self.keys_left.min(2 * keys).min(MAX_KEYS);
    }
}

fn chunk_status(error: Error) -> Status {
    match error {
        // The store can only be behind the stream if it was restored from a snapshot.
        Error::Refused(EtcdError::FutureRev) => EtcdError::Compacted.into(),
        error => store_status(error),
    }
}
