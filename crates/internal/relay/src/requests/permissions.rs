//! Asks the source what a caller may read, and for its newest revision.
//!
//! A single call answers both: a transaction without compares, with the caller's ranges in the branch that isn't
//! executed. Servers check the permissions for both branches, but read nothing. Since the ranges are linearizable, the
//! revision in the answer includes every write that was acknowledged before the call.
//!
//! While the source requires no authentication, all reads that wait share one call.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use parking_lot::Mutex;
use stentor_client::ErrorKind;
use stentor_client::raw::{Error as Fault, Purpose};
use stentor_node::Consistency;
use stentor_proto::etcdserverpb::auth_client::AuthClient;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{AuthUserListRequest, RangeRequest, RequestOp, ResponseHeader, TxnRequest};
use stentor_proto::{EtcdError, KeyRange, Revision};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tonic::Code;
use tonic::transport::Channel;
use tracing::info;

use super::credentials::Credentials;
use super::forward::CONNECTION_TIME;
use crate::contact::Contact;
use crate::source::Source;

/// Time between two checks whether authentication was enabled, or permissions were changed.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum number of ranges in a question. More could exceed the source's limit for the operations of a transaction.
pub(super) const MAX_RANGES: usize = 64;

/// Maximum number of attempts to ask, each on a connection to a healthy endpoint.
const ATTEMPTS: usize = 3;

/// Delay before the source is asked again after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Metadata key of a response from a relay that has not verified its copy. Relays below it have copied its keys, so they
/// can't rely on theirs either.
pub(super) const UNVERIFIED: &str = "stentor-unverified";

/// The newest revision of the source.
#[derive(Clone, Copy)]
pub(super) struct Newest {
    pub(super) revision: Revision,
    /// False if the answer had [`UNVERIFIED`].
    pub(super) is_verified: bool,
}

/// A range of keys as in requests: `key` and `range_end`.
pub(super) type WireRange = (Bytes, Bytes);

/// Checks permissions at the source.
pub(crate) struct Permissions {
    contact: Arc<Contact>,
    source: Source,
    /// Orders the arrivals of reads and the calls to the source.
    clock: AtomicU64,
    latest: tokio::sync::Mutex<Option<Answer>>,
    /// Whether the source requires authentication, as of its last answer to a call without credentials.
    is_required: Mutex<Option<bool>>,
    version: AtomicU64,
}

/// The last answer to a call without credentials, which all reads share that arrived before the call.
struct Answer {
    asked_at: u64,
    newest: Result<Newest, tonic::Status>,
}

impl Permissions {
    pub(super) fn new(source: Source, contact: Arc<Contact>) -> Permissions {
        Permissions {
            contact,
            source,
            clock: AtomicU64::new(0),
            latest: tokio::sync::Mutex::default(),
            is_required: Mutex::default(),
            version: AtomicU64::new(0),
        }
    }

    /// Waits until it is known whether the source requires authentication. Cancel safe.
    pub(super) async fn learned(&self) {
        while self.requires_authentication().await.is_err() {
            sleep(RETRY_DELAY).await;
        }
    }

    /// Checks that the caller may read these ranges. Returns a revision that includes every write that was acknowledged
    /// before this call. Cancel safe.
    ///
    /// # Errors
    /// Returns the refusal of the source, or `NoLeader` if it can't be reached.
    pub(super) async fn confirm(&self, caller: &Credentials, ranges: &[WireRange]) -> Result<Newest, tonic::Status> {
        let is_required = self.is_required.lock().unwrap_or(true);
        if caller.is_anonymous() || !is_required {
            match self.newest_revision().await {
                // Authentication was enabled since the last call.
                Err(refusal) if !caller.is_anonymous() && is_user_missing(&refusal) => {}
                answer => return answer,
            }
        }
        self.ask(caller, ranges, Consistency::Linearizable).await
    }

    /// Checks that the caller may read these ranges, without asking for the newest revision. If the source requires no
    /// authentication, this needs no call. Cancel safe.
    ///
    /// # Errors
    /// Returns the refusal of the source, or `NoLeader` if it can't be reached and its permissions are needed.
    pub(super) async fn permit(&self, caller: &Credentials, ranges: &[WireRange]) -> Result<(), tonic::Status> {
        if !self.requires_authentication().await? {
            return Ok(());
        }
        if caller.is_anonymous() {
            // Authentication may have been disabled since the last call.
            return self.newest_revision().await.map(drop);
        }
        self.ask(caller, ranges, Consistency::Serializable).await.map(drop)
    }

    /// Checks that the caller is an administrator of the source. Cancel safe.
    ///
    /// # Errors
    /// Returns the refusal of the source, or `NoLeader` if it can't be reached and its permissions are needed.
    pub(super) async fn administration(&self, headers: &HeaderMap) -> Result<(), tonic::Status> {
        if !self.requires_authentication().await? {
            return Ok(());
        }
        self.ask_administration(headers).await
    }

    /// Returns whether the source is known to require no authentication, as of its last answer.
    pub(crate) fn is_open(&self) -> bool {
        *self.is_required.lock() == Some(false)
    }

    /// Like [`Permissions::administration`], but always asks the source.
    pub(crate) async fn ask_administration(&self, headers: &HeaderMap) -> Result<(), tonic::Status> {
        let caller = Credentials::of(headers);
        // Only administrators may list the users.
        let call = |channel| {
            let request = caller.request(AuthUserListRequest {});
            async { AuthClient::new(channel).user_list(request).await.map(drop) }
        };
        self.call(call).await
    }

    /// Returns a number that grows whenever permissions are found to have changed.
    pub(super) fn version(&self) -> u64 {
        self.version.load(Ordering::SeqCst)
    }

    /// Periodically checks whether authentication was enabled, or permissions were changed. Never returns.
    pub(super) async fn monitor(&self) {
        let mut known = None;
        let mut has_status = true;
        // The first check makes all streams ask again, so it runs at once, before there are any.
        let mut ticks = interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            if !self.newest_revision().await.is_err_and(|refusal| is_user_missing(&refusal)) || !has_status {
                continue;
            }
            match self.source.client().auth_status().await {
                Ok(status) if known.replace(status.revision) == Some(status.revision) => {}
                Ok(_) => drop(self.version.fetch_add(1, Ordering::SeqCst)),
                // etcd 3.4 lacks the method, and some later versions allow it only to administrators.
                Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::Unsupported) => {
                    info!(%error, "can't notice changed permissions: as in etcd, they don't affect running watches");
                    has_status = false;
                }
                Err(_) => {}
            }
        }
    }

    /// Returns the ranges that the caller may not read, with the reasons, or `None` if it needs a new token. Waits while
    /// the source can't be reached. Cancel safe.
    pub(super) async fn refused(
        &self,
        caller: &Credentials,
        ranges: &[KeyRange],
    ) -> Option<Vec<(KeyRange, EtcdError)>> {
        let mut ranges: Vec<WireRange> = ranges.iter().map(KeyRange::to_wire).collect();
        ranges.sort_unstable();
        ranges.dedup();
        let (mut questions, mut refused): (Vec<_>, _) = (ranges.chunks(MAX_RANGES).collect(), Vec::new());
        while let Some(asked) = questions.pop() {
            let Err(refusal) = self.confirm(caller, asked).await else { continue };
            match EtcdError::from_text(refusal.message()) {
                _ if refusal.code() == Code::Unavailable => {
                    questions.push(asked);
                    sleep(RETRY_DELAY).await;
                }
                // The refusal doesn't name the range.
                Some(EtcdError::PermissionDenied) if asked.len() > 1 => questions.extend(asked.chunks(asked.len() / 2)),
                Some(reason @ (EtcdError::PermissionDenied | EtcdError::UserEmpty)) => {
                    refused.extend(asked.iter().cloned().map(|(key, end)| (KeyRange::from_wire(key, end), reason)));
                }
                _ => return None,
            }
        }
        Some(refused)
    }

    /// Returns whether the source requires authentication, as of its last answer. Asks only if there was none yet.
    async fn requires_authentication(&self) -> Result<bool, tonic::Status> {
        if let Some(is_required) = *self.is_required.lock() {
            return Ok(is_required);
        }
        match self.newest_revision().await {
            Err(refusal) if is_user_missing(&refusal) => Ok(true),
            answer => answer.map(|_| false),
        }
    }

    fn learn(&self, is_required: bool) {
        if self.is_required.lock().replace(is_required) == Some(false) && is_required {
            self.version.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// Returns the newest revision of a source without authentication. Only one call is in progress at a time; the next
    /// one answers everybody who arrived in the meantime.
    async fn newest_revision(&self) -> Result<Newest, tonic::Status> {
        let arrived_at = self.clock.fetch_add(1, Ordering::SeqCst);
        let mut latest = self.latest.lock().await;
        if let Some(answer) = latest.as_ref().filter(|answer| answer.asked_at > arrived_at) {
            return answer.newest.clone();
        }
        let asked_at = self.clock.fetch_add(1, Ordering::SeqCst);
        let any_key = (self.source.first_key(), Bytes::new());
        let newest = self.ask(&Credentials::default(), &[any_key], Consistency::Linearizable).await;
        match &newest {
            Ok(_) => self.learn(false),
            Err(refusal) if is_user_missing(refusal) => self.learn(true),
            Err(_) => {}
        }
        *latest = Some(Answer { asked_at, newest: newest.clone() });
        newest
    }

    /// Asks whether the caller may read these ranges, and for the newest revision. Any member of the source may answer
    /// a serializable question from its own state.
    async fn ask(
        &self,
        caller: &Credentials,
        ranges: &[WireRange],
        consistency: Consistency,
    ) -> Result<Newest, tonic::Status> {
        let range = |(key, range_end): &WireRange| RequestOp {
            request: Some(Request::RequestRange(RangeRequest {
                key: key.clone(),
                range_end: range_end.clone(),
                serializable: consistency == Consistency::Serializable,
                ..RangeRequest::default()
            })),
        };
        let question = TxnRequest { failure: ranges.iter().map(range).collect(), ..TxnRequest::default() };
        let call = |channel| {
            let request = caller.request(question.clone());
            async {
                let response = KvClient::new(channel).txn(request).await?;
                let header = response.get_ref().header;
                self.contact.saw_term(header.unwrap_or_default().raft_term);
                Ok(Newest { revision: revision(header)?, is_verified: !response.metadata().contains_key(UNVERIFIED) })
            }
        };
        self.call(call).await
    }

    /// Calls the source until it answers. `call` must not change anything.
    async fn call<T, F>(&self, call: impl Fn(Channel) -> F) -> Result<T, tonic::Status>
    where
        F: Future<Output = Result<T, tonic::Status>>,
    {
        let calling = async {
            for _ in 0..ATTEMPTS {
                let connection = self.source.connection(Purpose::Call).await;
                match call(connection.channel.clone()).await {
                    Ok(answer) => {
                        connection.succeeded();
                        return Ok(answer);
                    }
                    Err(status) => {
                        // Refusals are for the caller. After other failures, another member may answer.
                        let is_refusal = matches!(
                            connection.failed(&status),
                            Fault::Etcd(_) | Fault::Server { .. } | Fault::TooLarge(_)
                        );
                        if is_refusal
                            && !matches!(status.code(), Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded)
                        {
                            return Err(status);
                        }
                    }
                }
            }
            Err(EtcdError::NoLeader.into())
        };
        timeout(CONNECTION_TIME, calling).await.unwrap_or_else(|_| Err(EtcdError::NoLeader.into()))
    }
}

fn revision(header: Option<ResponseHeader>) -> Result<Revision, tonic::Status> {
    let revision = header.and_then(|header| Revision::new(header.revision));
    revision.ok_or_else(|| tonic::Status::internal("stentor: the source has answered without a revision"))
}

/// Returns whether a call without credentials was refused because the source requires authentication.
fn is_user_missing(refusal: &tonic::Status) -> bool {
    refusal.message() == EtcdError::UserEmpty.text()
}
