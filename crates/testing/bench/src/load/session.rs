//! A lease that is kept alive like a session of etcd's Go client.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::{Context, Result};
use async_stream::try_stream;
use bytes::Bytes;
use futures::stream::{LocalBoxStream, TryStreamExt as _};
use h2::SendStream;
use prost::Message;
use stentor_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::connection::{Body, Call, Connection, Endpoint, Protocol, Refused, framed};
use super::latency::{Latency, now};
use super::scan::Frames;

pub(crate) const TTL: Duration = Duration::from_secs(5);
/// Time after which the Go client repeats a request that has no response, or replaces a stream that has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// A lease with a connection of its own.
pub(crate) struct Session {
    call: Call,
    request: Bytes,
    stream: Option<SessionRenewals>,
    next_request: Instant,
    /// Time from a response to the next renewal.
    pause: Duration,
    /// Latency of the renewals that got a response.
    pub(crate) latency: Latency,
    /// Whether the lease has expired, or there was no response for a whole [`TTL`].
    pub(crate) is_lost: bool,
}

impl Session {
    pub(crate) async fn open(endpoint: &Endpoint, pause: Duration) -> Result<Session> {
        let connection = Connection::open(endpoint, Protocol::Grpc).await?;
        let grant = LeaseGrantRequest {
            ttl: TTL.as_secs().cast_signed(),
            id: 0,
        };
        let LeaseGrantResponse { id, .. } =
            connection.method("Lease/LeaseGrant")?.send(&grant).await?;

        Ok(Session {
            call: connection.method("Lease/LeaseKeepAlive")?,
            request: framed(&LeaseKeepAliveRequest { id }),
            stream: None,
            next_request: Instant::now(),
            pause,
            latency: Latency::default(),
            is_lost: false,
        })
    }

    /// Renews the lease until the first response after this time, or until the session is lost.
    pub(crate) async fn keep_alive(&mut self, time: Duration) -> Result<()> {
        let end = Instant::now() + time;
        let mut last_response = Instant::now();
        while last_response < end && !self.is_lost {
            let ttl = timeout_at(last_response + TTL, self.renew())
                .await
                .unwrap_or(Ok(0))?;
            self.is_lost = ttl <= 0;
            last_response = Instant::now();
            self.next_request = last_response + self.pause;
        }
        Ok(())
    }

    /// Sends requests when they are due, and returns the TTL of the next response in seconds.
    async fn renew(&mut self) -> Result<i64> {
        loop {
            match self.try_renew().await {
                Err(error) if error.is::<Refused>() => sleep(RETRY_PAUSE).await,
                result => return result,
            }
        }
    }

    async fn try_renew(&mut self) -> Result<i64> {
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => SessionRenewals::open(&self.call).await?,
        };

        let ttl = loop {
            tokio::select! {
                ttl = stream.ttls.try_next() => break ttl?.context("the stream of renewals has ended")?,
                () = sleep_until(self.next_request) => {
                    // If the server has ended the stream, its response has the reason.
                    let _ = stream.requests.send_data(self.request.clone(), false);
                    stream.sent.push_back(now());
                    self.next_request = Instant::now() + RETRY_PAUSE;
                }
            }
        };

        let sent = stream
            .sent
            .pop_front()
            .context("a response without a request")?;
        self.latency.record(sent, now());
        self.stream = Some(stream);
        Ok(ttl)
    }
}

/// A call of `LeaseKeepAlive`.
struct SessionRenewals {
    requests: SendStream<Bytes>,
    /// Times of the requests that have no response yet.
    sent: VecDeque<u64>,
    ttls: LocalBoxStream<'static, Result<i64>>,
}

impl SessionRenewals {
    async fn open(call: &Call) -> Result<SessionRenewals> {
        let (response, requests) = call.open().await?;
        let ttls = try_stream! {
            let mut body = Body::accept(response).await?;
            let mut frames = Frames::default();
            while let Some(bytes) = body.next().await? {
                for ttl in decode_ttls(&mut frames, &bytes)? {
                    yield ttl;
                }
            }
        };
        Ok(SessionRenewals {
            requests,
            sent: VecDeque::new(),
            ttls: Box::pin(ttls),
        })
    }
}

fn decode_ttls(frames: &mut Frames, bytes: &[u8]) -> Result<Vec<i64>> {
    let mut ttls = Vec::new();
    frames.push(bytes, |message| {
        ttls.push(LeaseKeepAliveResponse::decode(message)?.ttl);
        Ok(())
    })?;
    Ok(ttls)
}
