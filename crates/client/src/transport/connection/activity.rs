//! Notices each part of a response, to tell a slow call from a silent one.
//!
//! Data on the connection is no such sign: a proxy responds to pings itself, and sends each call to another member.

use std::sync::Arc;
use std::task::{Context, Poll};

use futures_core::future::BoxFuture;
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::Service;

/// Time at which a call or stream last received data. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Activity(Arc<Mutex<Option<Instant>>>);

/// A channel that can record the [`Activity`] of its calls.
pub(crate) struct Tracked(Channel, Activity);

impl Activity {
    pub(crate) fn track(&self, channel: &Channel) -> Tracked {
        Tracked(channel.clone(), self.clone())
    }

    pub(crate) fn record(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    pub(crate) fn last(&self) -> Option<Instant> {
        *self.0.lock()
    }
}

impl From<&Channel> for Tracked {
    fn from(channel: &Channel) -> Tracked {
        Activity::default().track(channel)
    }
}

impl Service<http::Request<Body>> for Tracked {
    type Response = http::Response<Body>;
    type Error = tonic::transport::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let response = self.0.call(request);
        let activity = self.1.clone();
        let record = move |frame| {
            activity.record();
            frame
        };
        Box::pin(async move {
            Ok(response
                .await?
                .map(|body| Body::new(body.map_frame(record))))
        })
    }
}
