//! Records when each part of a response arrives, to tell a slow call from one that receives nothing.
//!
//! Traffic on the connection doesn't prove progress: a proxy answers pings itself, and may route each call to a
//! different member.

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
pub(crate) struct LastActivity(Arc<Mutex<Option<Instant>>>);

/// A channel that can record the [`LastActivity`] of its calls.
pub(crate) struct Tracked {
    channel: Channel,
    activity: LastActivity,
}

impl LastActivity {
    pub(crate) fn track(&self, channel: &Channel) -> Tracked {
        Tracked {
            channel: channel.clone(),
            activity: self.clone(),
        }
    }

    pub(crate) fn record(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    pub(crate) fn last(&self) -> Option<Instant> {
        *self.0.lock()
    }

    /// Returns a body that records the arrival of each frame.
    fn track_body(self, body: Body) -> Body {
        Body::new(body.map_frame(move |frame| {
            self.record();
            frame
        }))
    }
}

impl From<&Channel> for Tracked {
    fn from(channel: &Channel) -> Tracked {
        LastActivity::default().track(channel)
    }
}

impl Service<http::Request<Body>> for Tracked {
    type Response = http::Response<Body>;
    type Error = tonic::transport::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let response = self.channel.call(request);
        let activity = self.activity.clone();

        Box::pin(async move {
            let response = response.await?;
            Ok(response.map(|body| activity.track_body(body)))
        })
    }
}
