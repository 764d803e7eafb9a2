//! Decodes the requests of a call. The transport has checked their size, and passes on only whole, plain messages.

use std::task::{Context, Poll, ready};

use axum::body::{Body, BodyDataStream};
use bytes::Bytes;
use futures::stream::{Fuse, StreamExt as _};
use stentor_proto::etcdserverpb::WatchRequest;
use stentor_transport::{WakeFilter, body_error_status};
use tonic::Status;

use crate::raw::take_message;

/// Reads requests. Holds no memory between requests, except for the body.
pub(super) struct RequestDecoder {
    body: Fuse<BodyDataStream>,
    filter: WakeFilter,
    /// Received messages that have not been decoded.
    undecoded: Bytes,
}

impl RequestDecoder {
    pub(super) fn new(body: Body) -> RequestDecoder {
        RequestDecoder {
            body: body.into_data_stream().fuse(),
            filter: WakeFilter::default(),
            undecoded: Bytes::new(),
        }
    }

    /// Returns true if polling is pointless: the body has ended, or nothing has arrived since the last `Pending`.
    pub(super) fn is_quiet(&self, cx: &Context<'_>) -> bool {
        self.body.is_done() || self.filter.is_quiet(cx)
    }

    /// Returns the next request, or `None` after the client has half-closed the stream.
    pub(super) fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<WatchRequest, Status>>> {
        if self.undecoded.is_empty() {
            // An empty slice would still keep the received buffer in memory.
            self.undecoded = Bytes::new();
            let Some(data) = ready!(self.filter.poll(cx, |cx| self.body.poll_next_unpin(cx)))
            else {
                return Poll::Ready(None);
            };
            self.undecoded = data.map_err(|error| body_error_status(error.into()))?;
        }

        Poll::Ready(Some(take_message(&mut self.undecoded)))
    }
}

#[cfg(test)]
mod tests {
    use futures::stream;

    use super::*;

    #[tokio::test]
    async fn requests_that_arrive_together_are_decoded_one_by_one() {
        let [empty, progress, invalid] = [
            &[0, 0, 0, 0, 0][..],
            &[0, 0, 0, 0, 2, 26, 0],
            &[0, 0, 0, 0, 1, 0xff],
        ];
        let mut requests = RequestDecoder::new([empty, progress, invalid].concat().into());

        let read: Vec<_> = stream::poll_fn(|cx| requests.poll_next(cx)).collect().await;
        let [Ok(empty), Ok(progress), Err(invalid)] = &read[..] else {
            panic!("{read:?}")
        };
        assert!(empty.request_union.is_none() && progress.request_union.is_some());
        assert!(invalid.message().contains("can't be read"));
    }
}
