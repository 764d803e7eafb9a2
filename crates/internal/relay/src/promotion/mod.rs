//! Promotes a relay, so that it takes over from the source. docs/guides/promotion.md is the operator's guide.
//!
//! The phase of a promotion is replicated state, so any member can undo an attempt. An attempt commits `Begin`, fences
//! the source, waits for its last revision, and commits `Complete` with the leases, users and roles. To undo it, a member
//! commits `Abort`, which makes a late `Complete` a no-op, and only then lifts the fence. So the two clusters never accept
//! writes at the same time.
//!
//! | module | purpose |
//! |---|---|
//! | `attempt` | the order of the steps |
//! | `checks` | conditions for a promotion |
//! | `fence` | makes the source refuse writes, and undoes that after a failure |
//! | `leases`, `accounts` | read the state that a relay doesn't copy |
//! | `clients` | finds the clients that are still at the source |
//! | `inherited` | keeps leases alive afterwards, for as long as the source renews them |

mod accounts;
mod attempt;
mod checks;
mod clients;
mod error;
mod fence;
pub(crate) mod inherited;
mod leases;

use std::path::PathBuf;

use http::HeaderMap;
use stentor_client::ClientBuilder;
use stentor_client::raw::{self, Purpose};
use stentor_proto::EtcdError;
use stentor_proto::relaypb::{PromoteRequest, PromoteResponse};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use self::attempt::Plan;
use self::error::PromoteError;
use crate::relay::Relay;
use crate::requests::Requests;

/// Maximum number of concurrent calls to the source.
const CONCURRENT_CALLS: usize = 64;

/// Function that returns the settings for a connection to an endpoint of the source.
type Configure = Box<dyn Fn(&str) -> ClientBuilder + Send + Sync>;

/// Settings for promotions.
pub struct PromotionSettings {
    /// Data directory; `None` if the copy is kept in memory.
    pub directory: Option<PathBuf>,
    /// Returns the settings for a connection to this endpoint of the source, with the relay's own credentials.
    pub client: Configure,
}

impl PromotionSettings {
    /// Connects to one healthy member of the source. etcd lists leases and creates snapshots from the state of the
    /// called member, which is known to be current only after that member has answered a write.
    async fn connect(&self, relay: &Relay) -> Result<raw::Client, PromoteError> {
        let healthy = timeout(relay.node().local.settings.time_limit(), relay.source().connection(Purpose::Call));
        let healthy = healthy.await.map_err(|_| raw::Error::DeadlineExceeded)?;
        Ok(raw::Client::connect_with((self.client)(healthy.endpoint().as_str())).await?)
    }
}

/// Runs promotions one at a time, and undoes those that were interrupted. Its task ends when it is dropped.
pub(crate) struct Promoter {
    calls: mpsc::Sender<Call>,
    _task: AbortOnDropHandle<()>,
}

struct Call {
    request: PromoteRequest,
    caller: HeaderMap,
    answer: oneshot::Sender<Result<PromoteResponse, PromoteError>>,
}

impl Promoter {
    /// Starts the task. Call this within a runtime.
    pub(crate) fn start(requests: Requests, settings: PromotionSettings) -> Promoter {
        let (calls, received) = mpsc::channel(1);
        let task = tokio::spawn(async move {
            tokio::select! {
                () = serve(&requests, &settings, received) => {}
                never = fence::undo_abandoned(requests.relay()) => match never {},
            }
        });
        Promoter { calls, _task: AbortOnDropHandle::new(task) }
    }

    /// Promotes the relay for the caller with this metadata. The response has no header.
    ///
    /// # Errors
    /// Returns the source's refusal of the caller, `FailedPrecondition` if the relay was not promoted, and another
    /// code if the result is unknown.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the checks. After them, the promotion continues by itself.
    pub(crate) async fn promote(&self, request: PromoteRequest, caller: HeaderMap) -> Result<PromoteResponse, Status> {
        let (answer, answered) = oneshot::channel();
        self.calls.send(Call { request, caller, answer }).await.map_err(|_| EtcdError::Stopped)?;
        Ok(answered.await.map_err(|_| EtcdError::Stopped)??)
    }
}

async fn serve(requests: &Requests, settings: &PromotionSettings, mut calls: mpsc::Receiver<Call>) {
    while let Some(Call { request, caller, mut answer }) = calls.recv().await {
        let planned = tokio::select! {
            biased;
            () = answer.closed() => continue,
            planned = Plan::new(requests, settings, request, &caller) => planned,
        };
        let result = match planned {
            Ok(plan) if !request.dry_run => plan.execute().await,
            planned => planned.map(Plan::report),
        };
        // The caller may be gone.
        let _ = answer.send(result);
    }
}
