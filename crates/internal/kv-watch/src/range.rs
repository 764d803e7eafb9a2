//! Reads ranges directly into encoded responses.

use futures::FutureExt as _;
use stentor_mvcc::{ReadLimits, check};
use stentor_node::{Consistency, RequestKind, SMALL_BYTES, store_status};
use stentor_proto::etcdserverpb::RangeRequest;
use stentor_state::{Caller, View, auth};
use tokio::time::Instant;
use tonic::Status;

use super::raw::{Answer, MAX_MESSAGE_BYTES};
use super::{KvService, large};

impl KvService {
    /// Reads a range, and returns the encoded `RangeResponse`.
    pub(super) async fn range_answer(&self, caller: Caller, request: RangeRequest) -> Result<Answer, Status> {
        check::range(&request)?;
        self.local.metrics.mvcc.range.inc();
        let asked = Instant::now();
        let view = self.reads.read(Consistency::from_serializable(request.serializable)).await?;
        let begun = Instant::now();
        let answer = self.read_range(view, caller, &request).await;
        let ended = Instant::now();
        self.local.metrics.requests.range_read(answer.is_ok(), ended - begun);
        self.local.metrics.requests.answered(RequestKind::Range, answer.is_ok(), ended - asked);
        answer
    }

    /// Reads a range from a view, or from a newer one if the answer is large.
    async fn read_range(&self, view: View, caller: Caller, request: &RangeRequest) -> Result<Answer, Status> {
        view.authorize(&caller, &auth::Request::Range(request))?;
        let header = self.local.header_without_revision();
        // The size of a single pair is known only after reading it.
        let limits = if request.range_end.is_empty() {
            ReadLimits { max_bytes: usize::MAX, ..large::SMALL }
        } else {
            large::SMALL
        };
        let read_small = || {
            let cost = view.range_cost(request);
            (cost, if cost <= SMALL_BYTES { view.range_encoded_within(request, &header, limits) } else { Ok(None) })
        };
        let (mut cost, small) = self.reads.in_place(read_small).await;
        if let Some(message) = large::unless_too_long(small).map_err(store_status)? {
            cost = message.len() as u64;
            if cost <= SMALL_BYTES {
                return Ok(Answer::new(message, None));
            }
            if let Some(admitted) = self.reads.admission().admit(cost).now_or_never() {
                return Ok(Answer::new(message, Some(admitted)));
            }
        }
        // The view is released while waiting. The one taken later can only be newer.
        drop(view);
        let store = self.local.store.clone();
        let request = request.clone();
        let read = move |limits: ReadLimits<'_>| {
            let view = store.view();
            view.authorize(&caller, &auth::Request::Range(&request))?;
            view.range_encoded_within(&request, &header, limits)
        };
        Ok(large::read(self.reads.admission(), cost, None, MAX_MESSAGE_BYTES, read).await?)
    }
}
