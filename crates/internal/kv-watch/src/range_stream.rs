//! RangeStream method: returns a range in chunks, all of which are read at the same revision.

use async_stream::try_stream;
use stentor_mvcc::Error;
use stentor_mvcc::internal::FirstPairs;
use stentor_node::{LocalState, SMALL_BYTES, store_status};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use stentor_proto::etcdserverpb::{RangeRequest, RangeResponse};
use stentor_state::View;
use tonic::Status;

use super::response::{Held, Responder, Slices};
use crate::failpoints;

/// Number of keys in the first chunk, which is small for a quick start.
const FIRST_KEYS: i64 = 10;

/// Maximum number of keys in a chunk, regardless of their size.
const MAX_KEYS: i64 = 10_000;

/// The field of a `RangeStreamResponse` that has the `RangeResponse`.
const RESPONSE_FIELD: u32 = 1;

/// Refuses ranges that can't be streamed in key order.
pub(super) fn check(request: &RangeRequest) -> Result<(), Status> {
    let refuse = |what| {
        Err(Status::unimplemented(format!(
            "RangeStream does not support {what}"
        )))
    };
    // A target without an order means ascending.
    if request.sort_order() == SortOrder::Descend || request.sort_target() != SortTarget::Key {
        refuse("custom sort orders")
    } else if request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
    {
        refuse("revision filters")
    } else {
        Ok(())
    }
}

/// Returns the chunks of a range. The last one has the header, the total count and whether there are more keys.
pub(super) async fn chunks(
    local: &LocalState,
    responder: Responder,
    mut rest: RangeRequest,
    view: View,
) -> Result<Slices, Status> {
    let header = Some(local.header(view.revision()));
    if rest.revision <= 0 {
        rest.revision = view.revision().get();
    }
    let counted = RangeRequest {
        count_only: true,
        ..rest.clone()
    };
    // This also checks whether the revision can be read. At an old one, it may have to visit every key.
    let counted = responder
        .reads
        .admission()
        .run(SMALL_BYTES, move || view.range(&counted))
        .await?;
    let count = counted.map_err(store_status)?.count;
    let max_bytes = local.settings.max_request_bytes;
    let mut left = if rest.limit > 0 { rest.limit } else { i64::MAX };
    rest.limit = left.min(FIRST_KEYS);
    Ok(Box::pin(try_stream! {
        loop {
            let Responder { store, reads, .. } = responder.clone();
            let request = rest.clone();
            let read = move || {
                // A new view is used for each chunk, since a slow client must not delay compaction.
                let FirstPairs { mut encoder, keys, continues_after } = FirstPairs::read(&store.view(), &request, max_bytes)?;
                let last = RangeResponse { header, kvs: Vec::new(), more: continues_after.is_some(), count };
                let continues_after = continues_after.filter(|_| left > keys as i64);
                encoder.nest(&if continues_after.is_none() { last } else { RangeResponse::default() }, RESPONSE_FIELD);
                Ok((Held::new(encoder, &reads), keys as i64, continues_after))
            };
            let chunk = responder.reads.admission().run(SMALL_BYTES, read).await?;
            let (chunk, keys, continues_after) = chunk.map_err(chunk_status)?;
            failpoints::BEFORE_RANGE_CHUNK.hit();
            for await slice in responder.clone().respond_with(chunk, 0).await? {
                yield slice?;
            }
            let Some(key) = continues_after else { break };
            left -= keys;
            rest.key = [&key[..], b"\0"].concat().into();
            rest.limit = left.min(2 * keys).min(MAX_KEYS);
        }
    }))
}

fn chunk_status(error: Error) -> Status {
    match error {
        // The store can only be behind the stream if it was restored from a snapshot.
        Error::Refused(EtcdError::FutureRev) => EtcdError::Compacted.into(),
        error => store_status(error),
    }
}
