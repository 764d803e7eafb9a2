//! RangeStream method: returns a range in chunks, all of which are read at the same revision.

use std::sync::Arc;

use async_stream::try_stream;
use futures::Stream;
use prost::Message;
use prost::encoding::encode_varint;
use stentor_mvcc::{EncodedPairs, Error, Segments, work};
use stentor_node::{Local, Reads, SMALL_BYTES, store_status};
use stentor_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use stentor_proto::etcdserverpb::{RangeRequest, RangeResponse};
use stentor_proto::{EtcdError, Revision};
use stentor_state::View;
use stentor_transport::Reservation;
use tonic::Status;

use super::raw::Answer;
use crate::failpoints;

/// Number of keys in the first chunk, which is small for a quick start.
const FIRST_KEYS: i64 = 10;

/// Maximum number of keys in a chunk, regardless of their size.
const MAX_KEYS: i64 = 10_000;

/// Maximum work of estimating the size of a chunk, which is done on the async thread.
const SAMPLE_WORK: u64 = 256 << 10;

/// Tag of field 1 of a `RangeStreamResponse`, which contains a `RangeResponse`.
const RESPONSE_TAG: u8 = 1 << 3 | 2;

/// Refuses ranges that can't be streamed in key order.
pub(super) fn check(request: &RangeRequest) -> Result<(), Status> {
    let refuse = |what| Err(Status::unimplemented(format!("RangeStream does not support {what}")));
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

/// Remaining part of a streamed range.
pub(super) struct Chunks {
    local: Arc<Local>,
    reads: Arc<Reads>,
    /// Range that has not been read yet, at the revision of the stream.
    rest: RangeRequest,
    /// Number of keys that the caller still wants, or `None` for all.
    limit: Option<i64>,
    /// Number of keys in the whole range.
    count: i64,
    /// Revision of the store at the start, for the header of the last chunk.
    current: Revision,
    keys: i64,
}

impl Chunks {
    pub(super) async fn begin(
        local: Arc<Local>,
        reads: Arc<Reads>,
        mut request: RangeRequest,
        view: View,
    ) -> Result<Chunks, Status> {
        let current = view.revision();
        let counted = RangeRequest { count_only: true, ..request.clone() };
        // This also checks whether the revision can be read. At an old one, it may have to visit every key.
        let count = reads.admission().run(SMALL_BYTES, move |_: &_| view.range(&counted)).await?;
        let count = count.map_err(store_status)?.count;
        if request.revision <= 0 {
            request.revision = current.get();
        }
        request.sort_order = 0;
        request.sort_target = 0;
        let limit = Some(request.limit).filter(|n| *n > 0 && !request.count_only);
        Ok(Chunks { local, reads, rest: request, limit, count, current, keys: FIRST_KEYS })
    }

    /// Returns the encoded `RangeStreamResponse` chunks, each with its share of the memory budget.
    pub(super) fn stream(mut self) -> impl Stream<Item = Result<Answer, Status>> + Send {
        try_stream! {
            loop {
                let (answer, is_last) = self.next().await?;
                failpoints::BEFORE_RANGE_CHUNK.hit();
                yield answer;
                if is_last {
                    break;
                }
            }
        }
    }

    /// Returns the next chunk, and whether it is the last one.
    async fn next(&mut self) -> Result<(Answer, bool), Status> {
        if self.rest.count_only {
            return Ok((self.answer(Segments::default(), Some(false), None), true));
        }
        let wanted = self.limit.map_or(self.keys, |left| left.min(self.keys));
        let (pairs, admitted) = self.read(RangeRequest { limit: wanted, ..self.rest.clone() }).await?;
        if let Some(left) = &mut self.limit {
            *left -= pairs.keys as i64;
        }
        let is_last = !pairs.more || self.limit == Some(0);
        self.adapt(pairs.bytes.len());
        let answer = self.answer(pairs.bytes, is_last.then_some(pairs.more), admitted);
        if let Some(key) = pairs.last_key {
            self.rest.key = [&key[..], b"\0"].concat().into();
        }
        Ok((answer, is_last))
    }

    /// Returns the pairs of a chunk, and their share of the memory budget if they are large.
    async fn read(&self, request: RangeRequest) -> Result<(EncodedPairs, Option<Reservation>), Status> {
        let cost = work::within(SAMPLE_WORK, || self.local.view().range_cost(&request));
        // A chunk never exceeds its share of the budget, regardless of the estimate.
        let mut bytes = cost.min(self.local.settings.max_request_bytes as u64);
        let of_read = |error| match error {
            // The store can only be behind the stream if it was restored from a snapshot.
            Error::Refused(EtcdError::FutureRev) => EtcdError::Compacted.into(),
            error => store_status(error),
        };
        let read_within = |bytes: u64| {
            let store = self.local.store.clone();
            let request = request.clone();
            // A new view is used for each chunk, since a slow client must not delay compaction.
            let read = move |_: &_| read_pairs(&store.view(), &request, usize::try_from(bytes).unwrap_or(usize::MAX));
            self.reads.admission().run(bytes, read)
        };
        if bytes <= SMALL_BYTES {
            let pairs = read_within(SMALL_BYTES).await?.map_err(of_read)?;
            let read = pairs.bytes.len() as u64;
            if read <= SMALL_BYTES {
                return Ok((pairs, None));
            }
            // A single pair is larger. It is read again once there is room, so that no memory is held while waiting.
            bytes = read;
        }
        let mut admitted = self.reads.admission().admit(bytes).await;
        let pairs = read_within(bytes).await?.map_err(of_read)?;
        admitted.shrink_to(pairs.bytes.len() - pairs.bytes.cached_len());
        Ok((pairs, Some(admitted)))
    }

    /// Encodes a chunk. The last one contains the header, the total count and whether there are more keys.
    fn answer(&self, pairs: Segments, more: Option<bool>, admitted: Option<Reservation>) -> Answer {
        let last = more.map(|more| RangeResponse {
            header: Some(self.local.header(self.current)),
            kvs: Vec::new(),
            more,
            count: self.count,
        });
        let last = last.map_or_else(Vec::new, |last| last.encode_to_vec());
        let length = pairs.len() + last.len();
        let mut message = vec![RESPONSE_TAG];
        encode_varint(length as u64, &mut message);
        let mut message = Segments::from(message);
        // Encoded messages are merged by concatenating them.
        message.append(pairs);
        message.append(last.into());
        Answer::new(message, admitted)
    }

    /// Doubles or halves the size of the next chunk, to approach the maximum size of a request.
    fn adapt(&mut self, bytes: usize) {
        let target = self.local.settings.max_request_bytes;
        if bytes > target {
            self.keys = (self.keys / 2).max(1);
        } else if bytes < target / 2 {
            self.keys = (self.keys * 2).min(MAX_KEYS);
        }
    }
}

/// Reads the first pairs of the remaining range.
fn read_pairs(view: &View, request: &RangeRequest, max_bytes: usize) -> Result<EncodedPairs, Error> {
    if !request.keys_only {
        return view.first_pairs_encoded(request, max_bytes);
    }
    let result = view.range(request)?;
    let last_key = result.kvs.last().map(|pair| pair.key.clone());
    let keys = result.kvs.len();
    let more = result.more;
    let bytes = RangeResponse { kvs: result.kvs, ..RangeResponse::default() }.encode_to_vec().into();
    Ok(EncodedPairs { bytes, keys, last_key, more })
}
