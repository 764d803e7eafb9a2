//! Unary calls: endpoint selection, retries and deadlines.

use std::any::type_name;
use std::sync::Arc;
use std::time::Duration;

use futures_core::future::BoxFuture;
use parking_lot::Mutex;
use stentor_conventions::{bug, debug_fields};
use stentor_proto::etcdserverpb::ResponseHeader;
use tokio::runtime::Handle;
use tokio::time::{Instant, Sleep, sleep};
use tonic::{Request, Status};

use crate::keyspace::NewestRevision;
use crate::transport::attempts::{self, AnyResponse, SendAttempt};
use crate::transport::connection::Tracked;
use crate::transport::in_flight::CallLimits;
use crate::transport::{
    Auth, ClientHooks, EndpointSync, Lifetime, Pool, PooledConnection, Purpose, Random,
    RetryDelays, Unary, grpc, runtime, within,
};
use crate::{Backoff, Error, ErrorKind, Result};

/// State shared by all parts of a client. Clones share most of it, but may have different settings.
#[derive(Clone)]
pub(crate) struct Core {
    pub(crate) pool: Pool,
    pub(crate) auth: Arc<Auth>,
    pub(crate) backoff: Backoff,
    pub(crate) call_timeout: Option<Duration>,
    /// True if no attempt has a time limit once it is sent.
    pub(crate) waits_for_responses: bool,
    pub(crate) random: Arc<Mutex<Random>>,
    pub(crate) observer: ClientHooks,
    pub(crate) endpoint_sync: Arc<EndpointSync>,
    /// Newest revision that the client has seen, for monotonic reads.
    pub(crate) newest_revision: Arc<NewestRevision>,
    /// True for calls about a single member, which are sent even if it is unhealthy.
    pub(crate) pinned: bool,
    pub(crate) lifetime: Lifetime,
    pub(crate) in_flight: Arc<CallLimits>,
}

/// Determines whether a call may be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryRule {
    /// The call is idempotent: it changes nothing, or has the same effect if it is sent twice.
    Always,
    /// Retried only if it is certain that the previous attempt was not applied.
    IfNotApplied,
    /// A write with a condition that at most one of several attempts can meet.
    Guarded,
}

/// Time limits of a call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// Timeout of the call.
    pub(crate) call: Option<Duration>,
    pub(crate) limit: Limit,
    /// Time without any data after which a call counts as silent.
    pub(crate) silence: Duration,
}

/// The part of a call that its timeout limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Limit {
    /// All attempts and pauses together.
    Whole,
    /// The time until the response begins, and between its parts.
    Silence,
    /// The time until a server has the request. Keepalive pings detect a dead server.
    Sending,
}

impl Timeouts {
    /// Applies the timeout only to silence. The program doesn't choose the size of a page, so a slow link must not
    /// make the call fail.
    pub(crate) fn for_page(self) -> Timeouts {
        if self.limit == Limit::Whole {
            Timeouts {
                limit: Limit::Silence,
                ..self
            }
        } else {
            self
        }
    }

    /// Limits the time to reach a server, but not the time until it responds.
    #[cfg(feature = "admin")]
    pub(crate) fn only_for_sending(self) -> Timeouts {
        Timeouts {
            limit: Limit::Sending,
            ..self
        }
    }
}

/// The purpose, retry rule and time limits of a call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    /// Type of the request, for the span.
    pub(super) request: &'static str,
    pub(super) purpose: Purpose,
    pub(super) retry: RetryRule,
    pub(super) timeouts: Timeouts,
}

impl Plan {
    /// Plans a call with a request of type `Q`.
    pub(crate) fn new<Q>(purpose: Purpose, retry: RetryRule, timeouts: Timeouts) -> Plan {
        Plan {
            request: type_name::<Q>(),
            purpose,
            retry,
            timeouts,
        }
    }
}

/// A successful call: its response, and how it was obtained.
pub(crate) struct Completed<R> {
    pub(crate) response: R,
    pub(crate) connection: PooledConnection,
    /// Time at which the successful attempt was sent.
    pub(crate) sent: Instant,
    /// True if another attempt without a response may have been applied. Only for guarded calls.
    pub(crate) maybe_applied_before: bool,
}

/// The silence timeout of a call is granted once more for each multiple of this size in its request, since socket
/// buffers hide the progress of an upload.
const BYTES_PER_TIMEOUT: usize = 64 << 10;

impl Core {
    /// Waits until the limit on concurrent calls admits another one, and runs a unary call with the client's timeout.
    ///
    /// If the future is dropped, a write may or may not have been applied.
    pub(crate) async fn call<Q: Unary>(
        &self,
        purpose: Purpose,
        retry: RetryRule,
        request: Q,
    ) -> Result<Completed<Q::Response>> {
        let _turn = self.wait_for_turn(purpose, self.call_timeout).await?;
        self.call_within(self.timeouts(), purpose, retry, request)
            .await
    }

    /// Runs a [`call`](Self::call) that must not be applied twice.
    pub(crate) async fn write<Q: Unary>(&self, request: Q) -> Result<Completed<Q::Response>> {
        self.call(Purpose::Call, RetryRule::IfNotApplied, request)
            .await
    }

    /// Like [`call`](Self::call), with a separate deadline, and without queueing.
    pub(crate) fn call_within<Q: Unary>(
        &self,
        mut timeouts: Timeouts,
        purpose: Purpose,
        retry: RetryRule,
        request: Q,
    ) -> impl Future<Output = Result<Completed<Q::Response>>> {
        timeouts.silence *= 1 + (request.encoded_len() / BYTES_PER_TIMEOUT) as u32;

        let request = Arc::new(request);
        self.call_with(
            Plan::new::<Q>(purpose, retry, timeouts),
            move |channel, metadata| grpc::unary(channel, metadata, request.clone()),
            Q::header,
        )
    }

    /// Runs a call whose attempts are made by `send`, which receives a channel and the metadata of the request.
    pub(crate) async fn call_with<A: Send + 'static, F>(
        &self,
        plan: Plan,
        send: impl Fn(Tracked, Request<()>) -> F + Sync,
        header: fn(&A) -> Option<ResponseHeader>,
    ) -> Result<Completed<A>>
    where
        F: Future<Output = std::result::Result<A, Status>> + Send + 'static,
    {
        // Erase the type of the response, so that the retries are compiled only once.
        let send: &SendAttempt<'_> = &|channel, metadata| {
            let response = send(channel, metadata);
            Box::pin(async move {
                let response = response.await?;
                Ok((header(&response), Box::new(response) as AnyResponse))
            })
        };

        let Completed {
            response,
            connection,
            sent,
            maybe_applied_before,
        } = attempts::run(self, plan, send).await?;

        let response = *response.downcast().map_err(|_| wrong_response_type(plan))?;
        Ok(Completed {
            response,
            connection,
            sent,
            maybe_applied_before,
        })
    }

    /// Returns the runtime for the client's background tasks.
    pub(crate) fn runtime(&self) -> &Handle {
        &self.pool.owner().handle
    }

    /// Returns a core for calls about a single member.
    #[cfg(feature = "admin")]
    pub(crate) fn for_endpoint(&self, endpoint: &crate::Endpoint) -> Core {
        Core {
            pool: self.pool.for_endpoint(endpoint.clone(), self.fork_random()),
            endpoint_sync: Arc::default(),
            // These calls return the state of this member, even if it is stale.
            newest_revision: Arc::default(),
            pinned: true,
            ..self.clone()
        }
    }

    /// Waits until an etcd-compatible server has responded and accepted the credentials.
    pub(crate) fn wait_until_connected(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            runtime::current()?;
            self.lifetime.check_open()?;
            self.endpoint_sync.start(self);

            let reach_server = async {
                self.auth
                    .token(None)
                    .await
                    .map_err(|fault| Error::from_fault(&fault))?;
                self.pool.wait_until_reachable().await;
                Ok(())
            };

            let mut trust_failures = self.pool.trust_failures();
            let checked = tokio::select! {
                biased;
                checked = within(self.call_timeout, reach_server) => checked,
                Ok(()) = trust_failures.changed() => None,
            };
            checked.unwrap_or_else(|| Err(self.timeout_error()))
        })
    }

    /// Returns the reason why no call can succeed, if there is one.
    pub(crate) fn why_unavailable(&self) -> Option<Error> {
        self.auth.why_unavailable()
    }

    /// Returns the error for a wait that has timed out: the reason why no call can succeed, if one is known.
    pub(crate) fn timeout_error(&self) -> Error {
        self.why_unavailable()
            .unwrap_or_else(|| Error::new(ErrorKind::DeadlineExceeded))
    }

    /// Returns the default time limits.
    pub(crate) fn timeouts(&self) -> Timeouts {
        Timeouts {
            call: self.call_timeout,
            limit: if self.waits_for_responses {
                Limit::Sending
            } else {
                Limit::Whole
            },
            silence: self.pool.try_timeout(),
        }
    }

    /// Returns a separate random number generator.
    pub(crate) fn fork_random(&self) -> Random {
        self.random.lock().fork()
    }

    pub(crate) fn next_retry_delay(&self, retry_delays: &mut RetryDelays) -> Duration {
        retry_delays.next_delay(&mut self.random.lock())
    }

    /// Sleeps for the next retry delay.
    pub(crate) fn back_off(&self, retry_delays: &mut RetryDelays) -> Sleep {
        sleep(self.next_retry_delay(retry_delays))
    }
}

fn wrong_response_type(plan: Plan) -> Error {
    Error::internal(bug!("the response to {} has another type", plan.request))
}

debug_fields!(Core {
    endpoints: pool,
    auth
});
