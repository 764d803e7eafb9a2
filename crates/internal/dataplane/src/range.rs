//! Reads ranges directly into encoded responses.

use futures::FutureExt as _;
use stentor_mvcc::{ReadLimits, check};
use stentor_node::{Consistency, Local, Reads, RequestKind, SMALL_BYTES, store_status};
use stentor_proto::etcdserverpb::RangeRequest;
use stentor_state::{Caller, View, auth};
use tokio::time::Instant;
use tonic::Status;

use super::large;
use super::raw::{Answer, MAX_MESSAGE_BYTES};

/// Reads a range, and returns the encoded `RangeResponse`.
pub(super) async fn read(
    local: &Local,
    reads: &Reads,
    caller: Caller,
    request: &RangeRequest,
) -> Result<Answer, Status> {
    check::range(request)?;
    local.metrics.mvcc.range.inc();
    let asked = Instant::now();
    let view = reads.read(Consistency::from_serializable(request.serializable)).await?;
    let begun = Instant::now();
    let answer = read_from(local, reads, view, caller, request).await;
    let ended = Instant::now();
    local.metrics.requests.range_read(answer.is_ok(), ended - begun);
    local.metrics.requests.answered(RequestKind::Range, answer.is_ok(), ended - asked);
    answer
}

/// Reads a range from a view, or from a newer one if the answer is large.
async fn read_from(
    local: &Local,
    reads: &Reads,
    view: View,
    caller: Caller,
    request: &RangeRequest,
) -> Result<Answer, Status> {
    view.authorize(&caller, &auth::Request::Range(request))?;
    let header = local.header_without_revision();
    // The size of a single pair is known only after reading it.
    let limits =
        if request.range_end.is_empty() { ReadLimits { max_bytes: usize::MAX, ..large::SMALL } } else { large::SMALL };
    let read_small = || {
        let cost = view.range_cost(request);
        (cost, if cost <= SMALL_BYTES { view.range_encoded_within(request, &header, limits) } else { Ok(None) })
    };
    let (mut cost, small) = reads.in_place(read_small).await;
    if let Some(message) = large::unless_too_long(small).map_err(store_status)? {
        cost = message.len() as u64;
        if cost <= SMALL_BYTES {
            return Ok(Answer::new(message, None));
        }
        if let Some(admitted) = reads.admission().admit(cost).now_or_never() {
            return Ok(Answer::new(message, Some(admitted)));
        }
    }
    // The view is released while waiting. The one taken later can only be newer.
    drop(view);
    let (store, request) = (local.store.clone(), request.clone());
    let read = move |limits: ReadLimits<'_>| {
        let view = store.view();
        view.authorize(&caller, &auth::Request::Range(&request))?;
        view.range_encoded_within(&request, &header, limits)
    };
    Ok(large::read(reads.admission(), cost, None, MAX_MESSAGE_BYTES, read).await?)
}
