//! Asks the source what a caller may read, and for its newest revision.
//!
//! A single call provides both: a transaction without compares, with the caller's ranges in the branch that isn't
//! executed. Servers check the permissions for both branches, but read nothing. Since the ranges are linearizable, the
//! revision in the response includes every write that was acknowledged before the call.
//!
//! While the source requires no authentication (it is *open*), all reads that wait at the same time share one call.
//!
//! Every read and every new watcher is checked by a call that begins after its arrival. Earlier results are reused in
//! two cases only: for running watches, and for callers without a token while a source without authentication doesn't
//! respond. In both cases, they cover only the changes that were copied within [`MAX_RELAY_CHECK_AGE`] of the last check.
//!
//! A running watcher may outlive its token. So the relay learns the token's account when the watcher begins, and later
//! asks about that account with its own credentials. etcd has no such call.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::HeaderMap;
use stentor_client::ErrorKind;
use stentor_client::raw::{Error as Fault, PooledChannel, Purpose};
use stentor_mvcc::{Commit, Observer};
use stentor_proto::etcdserverpb::auth_client::AuthClient;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{
    AuthUserListRequest, RangeRequest, RequestOp, ResponseHeader, TxnRequest,
};
use stentor_proto::grpc::MAX_RELAY_CHECK_AGE;
use stentor_proto::introspectionpb::introspection_client::IntrospectionClient;
use stentor_proto::introspectionpb::{Account, ReadAccessRequest, read_access_request};
use stentor_proto::{EtcdError, KeyInterval, Revision};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tracing::info;

use super::credentials::{Credentials, WatchCaller};
use super::forward::CONNECT_TIMEOUT;
use crate::relay::Relay;

/// Time between two checks whether authentication was enabled, or permissions were changed.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const _: () = assert!(CHECK_INTERVAL.as_millis() < MAX_RELAY_CHECK_AGE.as_millis());

/// Maximum time for which a caller without a token waits for a source that has required no authentication so far.
const ANONYMOUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Time after which a source that has refused its auth status is asked for it again. It may have been upgraded.
const STATUS_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Maximum number of ranges in one check. More could exceed the source's limit for the operations of a transaction.
pub(super) const MAX_RANGES: usize = 64;
const _: () = assert!(MAX_RANGES <= stentor_mvcc::check::MAX_TXN_OPS);

/// Maximum number of attempts to ask, each on a connection to a healthy endpoint.
const MAX_ATTEMPTS: usize = 3;

/// Delay before the source is asked again after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Metadata key of a response from a relay that has not verified its copy. Downstream relays have copied the same keys,
/// so they can't rely on their copies either.
pub(super) const UNVERIFIED: &str = "stentor-unverified";

/// The newest revision of the source.
#[derive(Clone, Copy)]
pub(super) struct Newest {
    pub(super) revision: Revision,
    /// False if the response had [`UNVERIFIED`].
    pub(super) is_verified: bool,
}

/// A range of keys as in requests: `key` and `range_end`.
pub(super) type WireRange = (Bytes, Bytes);

pub(super) fn interval_of((key, range_end): &WireRange) -> KeyInterval {
    KeyInterval::from_wire(key.clone(), range_end.clone())
}

/// Checks permissions at the source.
pub(super) struct Permissions {
    relay: Arc<Relay>,
    /// Number of shared calls that have begun.
    started_calls: AtomicU64,
    /// Requests another shared call.
    shared_call_wanted: Notify,
    /// The last shared call that has ended.
    latest_call: watch::Sender<SharedCall>,
    /// No other lock is taken while this is borrowed.
    auth_state: watch::Sender<KnownAuthState>,
    /// Number of times that permissions were found to have changed.
    changes: AtomicU64,
    /// Number of commits that arrived too long after the last check to be covered by it.
    unchecked_commits: AtomicU64,
}

/// A call without credentials, which serves all callers that have arrived before it began.
struct SharedCall {
    number: u64,
    result: Result<Newest, Status>,
}

/// What the periodic check has learned from the auth status of the source.
#[derive(Default)]
struct AuthStatusPolls {
    /// Revision of the users and roles in the last status.
    revision: Option<u64>,
    /// Revision after which no password was changed, as the source last reported it.
    password_revision: u64,
    /// When the source last refused to report its status.
    refused_at: Option<Instant>,
}

/// Results of earlier calls to the source.
struct KnownAuthState {
    /// True if the source requires authentication. `None` before its first response, and if that may have changed.
    requires_auth: Option<bool>,
    /// True if the last call to the source failed or timed out.
    is_silent: bool,
    /// Start of the last successful check. All changes of permissions before this time have been noticed.
    checked_at: Option<Instant>,
    /// Newest revision of the copy, and the time of its arrival.
    copied_revision: Revision,
    copied_at: Instant,
}

impl KnownAuthState {
    /// Returns whether the last check covers every change in the copy; see [`MAX_RELAY_CHECK_AGE`].
    fn covers_copy(&self) -> bool {
        self.checked_at
            .is_some_and(|checked_at| self.copied_at < checked_at + MAX_RELAY_CHECK_AGE)
    }
}

impl Permissions {
    /// Creates the checks for the clients of `relay`. They need [`Permissions::run`].
    pub(super) fn new(relay: &Arc<Relay>) -> Arc<Permissions> {
        let permissions = Arc::new(Permissions {
            relay: relay.clone(),
            started_calls: AtomicU64::new(0),
            shared_call_wanted: Notify::new(),
            latest_call: watch::Sender::new(SharedCall {
                number: 0,
                result: Err(EtcdError::NoLeader.into()),
            }),
            auth_state: watch::Sender::new(KnownAuthState {
                requires_auth: None,
                is_silent: false,
                checked_at: None,
                copied_revision: relay.revision(),
                copied_at: Instant::now(),
            }),
            changes: AtomicU64::new(0),
            unchecked_commits: AtomicU64::new(0),
        });

        relay.node().store().mvcc().observe(&permissions);
        permissions
    }

    /// Makes the shared calls, and checks for changed permissions. Never returns.
    pub(super) async fn run(self: Arc<Self>) {
        futures::future::join(self.make_shared_calls(), self.monitor()).await;
    }

    /// Waits until it is known whether the source requires authentication. Cancel safe.
    pub(super) async fn wait_for_auth_state(&self) {
        // The sender lives as long as `self`.
        let _ = self
            .auth_state
            .subscribe()
            .wait_for(|auth_state| auth_state.requires_auth.is_some())
            .await;
    }

    /// Checks that the caller may read these ranges. Returns a revision that includes every write that was acknowledged
    /// before this call. Cancel safe.
    ///
    /// # Errors
    /// Returns the refusal of the source, or `NoLeader` if it can't be reached.
    pub(super) async fn confirm_read(
        &self,
        caller: &Credentials,
        ranges: &[WireRange],
    ) -> Result<Newest, Status> {
        if caller.is_anonymous() || self.is_open() {
            match self.newest_revision().await {
                // Authentication was enabled since the last call, so ask again with the caller's token.
                Err(refusal) if !caller.is_anonymous() && is_auth_required_error(&refusal) => {}
                result => return result,
            }
        }

        self.ask_source(caller, ranges).await
    }

    /// Checks that the caller may read these ranges. Unlike [`Permissions::confirm_read`], this can succeed without the
    /// source. Cancel safe.
    ///
    /// # Errors
    /// Returns the refusal of the source, or `NoLeader` if it can't be reached and its permissions are needed.
    pub(super) async fn check_read(
        &self,
        caller: &Credentials,
        ranges: &[WireRange],
    ) -> Result<(), Status> {
        let check = Box::pin(async { self.confirm_read(caller, ranges).await.map(drop) });
        self.permit_if_unreachable(caller, check).await
    }

    /// Checks that the caller is an administrator of the source. Cancel safe.
    ///
    /// # Errors
    /// Returns the refusal of the source, or `NoLeader` if it can't be reached and its permissions are needed.
    pub(super) async fn check_administrator(&self, headers: &HeaderMap) -> Result<(), Status> {
        let check = async {
            match self.newest_revision().await {
                Err(refusal) if is_auth_required_error(&refusal) => {
                    self.ask_administration(headers).await
                }
                result => result.map(drop),
            }
        };
        self.permit_if_unreachable(&Credentials::of(headers), Box::pin(check))
            .await
    }

    /// Returns the result of `check`. If the source doesn't respond in time, permits a caller that [may go
    /// unchecked](Self::may_go_unchecked).
    async fn permit_if_unreachable(
        &self,
        caller: &Credentials,
        mut check: BoxFuture<'_, Result<(), Status>>,
    ) -> Result<(), Status> {
        if !self.may_go_unchecked(caller) {
            return check.await;
        }
        if self.auth_state.borrow().is_silent {
            return Ok(());
        }

        // Authentication may be enabled while the check runs, so the condition is tested again afterwards.
        match timeout(ANONYMOUS_TIMEOUT, &mut check).await {
            Ok(Err(failure))
                if failure.code() == Code::Unavailable && self.may_go_unchecked(caller) =>
            {
                Ok(())
            }
            Ok(result) => result,
            Err(_) if self.may_go_unchecked(caller) => {
                self.auth_state
                    .send_modify(|auth_state| auth_state.is_silent = true);
                Ok(())
            }
            Err(_) => check.await,
        }
    }

    /// Returns whether the caller has no token, and the source required no authentication for anything that is in the
    /// copy.
    fn may_go_unchecked(&self, caller: &Credentials) -> bool {
        caller.is_anonymous() && self.is_open() && self.auth_state.borrow().covers_copy()
    }

    /// Returns whether the source is known to require no authentication, as of its last response.
    pub(super) fn is_open(&self) -> bool {
        self.auth_state.borrow().requires_auth == Some(false)
    }

    /// Like [`Permissions::check_administrator`], but never succeeds without the source.
    async fn ask_administration(&self, headers: &HeaderMap) -> Result<(), Status> {
        let caller = Credentials::of(headers);
        // Only administrators may list the users.
        self.call_with_retries(|channel| {
            let request = caller.request(AuthUserListRequest {});
            async { AuthClient::new(channel).user_list(request).await.map(drop) }
        })
        .await
    }

    /// Makes a change of users or roles that went through this relay take effect here. Call this before responding to
    /// it.
    pub(super) async fn accounts_changed(&self) {
        let Err(failure) = self.newest_revision().await else {
            return;
        };

        if !is_auth_required_error(&failure) {
            // The source can't be reached, and the change may have enabled authentication. Stop assuming that it is
            // disabled.
            self.auth_state.send_modify(|auth_state| {
                if auth_state.requires_auth == Some(false) {
                    auth_state.requires_auth = None;
                }
            });
        }
        self.record_change();
    }

    /// Returns a number that grows whenever permissions are found to have changed.
    pub(super) fn changes(&self) -> u64 {
        self.changes.load(Ordering::SeqCst)
    }

    /// Returns a number that grows with [`Permissions::changes`], and whenever streams must wait for
    /// [`Permissions::wait_for_current_check`].
    pub(super) fn version(&self) -> u64 {
        self.changes() + self.unchecked_commits.load(Ordering::SeqCst)
    }

    /// Waits until the last check covers every change in the copy. Cancel safe.
    pub(super) async fn wait_for_current_check(&self) {
        // The sender lives as long as `self`.
        let _ = self
            .auth_state
            .subscribe()
            .wait_for(KnownAuthState::covers_copy)
            .await;
    }

    fn record_change(&self) {
        self.changes.fetch_add(1, Ordering::SeqCst);
    }

    /// Periodically checks whether authentication was enabled, or permissions were changed. Never returns.
    async fn monitor(&self) {
        let mut polls = AuthStatusPolls::default();
        // The first tick fires at once. That check makes all streams recheck their permissions, so it should run before
        // there are any.
        let mut ticks = interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            ticks.tick().await;

            // An anonymous call shows whether authentication is enabled. If it isn't, there is nothing more to check.
            let requires_authentication = self
                .newest_revision()
                .await
                .is_err_and(|refusal| is_auth_required_error(&refusal));
            if !requires_authentication {
                continue;
            }

            let asked_at = Instant::now();
            if self.check_auth_status(&mut polls, asked_at).await {
                self.auth_state.send_modify(|auth_state| {
                    auth_state.checked_at = auth_state.checked_at.max(Some(asked_at))
                });
            }
        }
    }

    /// Asks the source whether its users or roles have changed, and records it if so. Returns false if the source didn't
    /// respond, so that the check doesn't count.
    async fn check_auth_status(&self, polls: &mut AuthStatusPolls, asked_at: Instant) -> bool {
        if polls
            .refused_at
            .is_some_and(|at| at.elapsed() < STATUS_RETRY_DELAY)
        {
            return true;
        }

        let client = self.relay.source().client();
        let Ok(result) = timeout(CONNECT_TIMEOUT, client.auth_status()).await else {
            return false;
        };

        match result {
            Ok(status) if polls.revision == Some(status.revision) => {}
            Ok(status) => {
                polls.revision = Some(status.revision);
                self.record_change();
                if self.may_have_new_password(polls).await {
                    self.relay.wake_streams();
                }
            }
            Err(error) => match error.kind() {
                ErrorKind::Unavailable | ErrorKind::DeadlineExceeded => return false,
                // etcd 3.4 lacks the method, and some later versions allow it only to administrators.
                ErrorKind::PermissionDenied | ErrorKind::Unsupported => {
                    if polls.refused_at.is_none() {
                        info!(
                            error = format_args!("{error:#}"),
                            "can't notice changed permissions: as in etcd, they don't affect running watches"
                        );
                    }
                    polls.refused_at = Some(asked_at);
                }
                // The relay itself may be unable to log in. Assume a change, so that each stream asks with its own
                // token.
                _ => self.record_change(),
            },
        }
        true
    }

    /// Returns whether a password may have changed at a Stentor source since the last call.
    ///
    /// Idle streams are checked only after such a change, which may have ended them. Other changes are too frequent for
    /// that, since each stream has to ask the source.
    async fn may_have_new_password(&self, polls: &mut AuthStatusPolls) -> bool {
        let client = self.relay.source().client();
        let asking = client.raw_read(ReadAccessRequest::default());

        match timeout(CONNECT_TIMEOUT, asking).await {
            Ok(Ok(response)) => {
                let is_new = response.password_revision > polls.password_revision;
                polls.password_revision = response.password_revision;
                is_new
            }
            Ok(Err(error)) => error.kind() != ErrorKind::Unsupported,
            Err(_) => true,
        }
    }

    /// Learns the account of a caller while its token is valid, unless that was done before. Cancel safe.
    pub(super) async fn identify(&self, caller: &WatchCaller) {
        if caller.credentials.is_anonymous() {
            return;
        }

        // After a failure, the next watcher asks again. Until then, the stream depends on its token.
        let _ = caller
            .account
            .get_or_try_init(|| self.ask_account(&caller.credentials))
            .await;
    }

    async fn ask_account(&self, caller: &Credentials) -> Result<Option<Account>, Status> {
        let response = self.call_with_retries(|channel| {
            let request = caller.request(ReadAccessRequest::default());
            async { IntrospectionClient::new(channel).read_access(request).await }
        });

        match response.await {
            Ok(response) => Ok(response.into_inner().caller),
            Err(refusal) if refusal.code() == Code::Unimplemented => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Returns the ranges that the caller may no longer watch, with the reasons, or `None` if it needs a new token.
    /// Waits while the source can't be reached. Cancel safe.
    pub(super) async fn refused_ranges(
        &self,
        caller: &WatchCaller,
        ranges: &[KeyInterval],
    ) -> Option<Vec<(KeyInterval, EtcdError)>> {
        let mut ranges: Vec<WireRange> = ranges.iter().map(KeyInterval::to_wire).collect();
        ranges.sort_unstable();
        ranges.dedup();

        let mut batches: Vec<_> = ranges.chunks(MAX_RANGES).collect();
        let mut refused = Vec::new();
        while let Some(batch) = batches.pop() {
            let Err(refusal) = self.confirm_read(&caller.credentials, batch).await else {
                continue;
            };
            if refusal.code() == Code::Unavailable {
                batches.push(batch);
                sleep(RETRY_DELAY).await;
                continue;
            }

            match EtcdError::from_text(refusal.message()) {
                // The refusal doesn't name the range, so the batch is halved until the range is found.
                Some(EtcdError::PermissionDenied) if batch.len() > 1 => {
                    batches.extend(batch.chunks(batch.len() / 2))
                }
                Some(reason @ (EtcdError::PermissionDenied | EtcdError::UserEmpty)) => {
                    refused.extend(batch.iter().map(|range| (interval_of(range), reason)));
                }
                Some(EtcdError::InvalidAuthToken) => {
                    let account = caller.account.get()?.as_ref()?;
                    return self.refused_to_account(account, &ranges).await;
                }
                _ => return None,
            }
        }
        Some(refused)
    }

    /// Like [`Permissions::refused_ranges`], for a caller whose token is no longer valid.
    async fn refused_to_account(
        &self,
        account: &Account,
        ranges: &[WireRange],
    ) -> Option<Vec<(KeyInterval, EtcdError)>> {
        let mut refused = Vec::new();
        for batch in ranges.chunks(MAX_RANGES) {
            let permitted = self.ask_read_access(account, batch).await?;
            for (index, range) in batch.iter().enumerate() {
                if !*permitted.get(index)? {
                    refused.push((interval_of(range), EtcdError::PermissionDenied));
                }
            }
        }

        // If all ranges are refused, a new password may have ended the user's streams, or the user may have been deleted
        // and created again. Return `None`, so that the client logs in and resumes.
        (refused.len() < ranges.len()).then_some(refused)
    }

    /// Returns for each range whether an account may read it, or `None` if the source doesn't tell the relay. Waits while
    /// the source can't be reached.
    async fn ask_read_access(&self, account: &Account, ranges: &[WireRange]) -> Option<Vec<bool>> {
        let ranges = ranges
            .iter()
            .cloned()
            .map(|(key, range_end)| read_access_request::Range { key, range_end });
        let request = ReadAccessRequest {
            account: Some(account.clone()),
            ranges: ranges.collect(),
        };

        loop {
            // Spawn the call. This future isn't polled while its client doesn't read, and a suspended call could hold
            // up the relay's other calls.
            let client = self.relay.source().client().clone();
            let request = request.clone();
            let call = tokio::spawn(async move { client.raw_read(request).await });

            match AbortOnDropHandle::new(call).await.ok()? {
                Ok(response) => return Some(response.permitted),
                Err(error)
                    if matches!(
                        error.kind(),
                        ErrorKind::Unavailable | ErrorKind::DeadlineExceeded | ErrorKind::Busy
                    ) =>
                {
                    sleep(RETRY_DELAY).await
                }
                Err(error) => {
                    info!(
                        error = format_args!("{error:#}"),
                        "can't ask the source about a watcher whose token is no longer valid, so its stream ends"
                    );
                    return None;
                }
            }
        }
    }

    /// Returns the source's newest revision, from a [`SharedCall`] that begins after this function was called. Fails if
    /// the source requires authentication. Cancel safe.
    async fn newest_revision(&self) -> Result<Newest, Status> {
        let calls_before = self.started_calls.load(Ordering::SeqCst);
        let mut latest_call = self.latest_call.subscribe();
        self.shared_call_wanted.notify_one();

        // The sender lives as long as `self`.
        let _ = latest_call
            .wait_for(|call| call.number > calls_before)
            .await;
        latest_call.borrow().result.clone()
    }

    /// Makes the [`SharedCall`]s, one at a time. Never returns.
    ///
    /// Callers don't make these calls themselves, since a stream isn't polled while its client doesn't read, and would
    /// block the other callers.
    async fn make_shared_calls(&self) {
        loop {
            self.shared_call_wanted.notified().await;

            let number = self.started_calls.fetch_add(1, Ordering::SeqCst) + 1;
            let asked_at = Instant::now();
            let any_key = (self.relay.source().first_key(), Bytes::new());
            let result = self.ask_source(&Credentials::default(), &[any_key]).await;

            self.learn_from_shared_call(&result, asked_at);
            self.latest_call
                .send_modify(|latest_call| *latest_call = SharedCall { number, result });
        }
    }

    /// Records whether the source responds, and whether it requires authentication.
    fn learn_from_shared_call(&self, result: &Result<Newest, Status>, asked_at: Instant) {
        self.auth_state.send_modify(|auth_state| match result {
            Ok(_) => {
                auth_state.is_silent = false;
                auth_state.requires_auth = Some(false);
                auth_state.checked_at = Some(asked_at);
            }
            Err(refusal) if is_auth_required_error(refusal) => {
                auth_state.is_silent = false;
                if auth_state.requires_auth != Some(true) {
                    auth_state.requires_auth = Some(true);
                    self.record_change();
                }
            }
            Err(_) => auth_state.is_silent = true,
        });
    }

    /// Asks whether the caller may read these ranges, and for the newest revision; the [module documentation](self)
    /// explains how. The request is linearizable, since a lagging member's permissions may be older than the copy's
    /// keys.
    async fn ask_source(
        &self,
        caller: &Credentials,
        ranges: &[WireRange],
    ) -> Result<Newest, Status> {
        let txn = TxnRequest {
            failure: ranges.iter().map(range_op).collect(),
            ..TxnRequest::default()
        };

        self.call_with_retries(|channel| {
            let request = caller.request(txn.clone());
            async {
                let response = KvClient::new(channel).txn(request).await?;
                let header = response.get_ref().header;
                self.relay
                    .record_source_term(header.unwrap_or_default().raft_term);
                Ok(Newest {
                    revision: revision(header)?,
                    is_verified: !response.metadata().contains_key(UNVERIFIED),
                })
            }
        })
        .await
    }

    /// Calls the source, with up to [`MAX_ATTEMPTS`] attempts. `call` must be safe to repeat.
    ///
    /// The call has no time limit, since a slow source isn't a lost one. The connection's pings tell them apart.
    /// Before that, the call moves if the client's checks have found its member unhealthy, because all reads and new
    /// watchers may be waiting for it. The last attempt stays, so that a call succeeds even if all members are slow.
    async fn call_with_retries<T, F>(&self, call: impl Fn(Channel) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        for attempt in 1..=MAX_ATTEMPTS {
            let Ok(connection) =
                timeout(CONNECT_TIMEOUT, self.relay.connection(Purpose::Call)).await
            else {
                break;
            };

            let result = tokio::select! {
                biased;
                result = call(connection.channel.clone()) => result,
                () = until_better_alternative(&connection), if attempt < MAX_ATTEMPTS => continue,
            };
            match result {
                Ok(response) => {
                    connection.succeeded();
                    return Ok(response);
                }
                Err(status) => {
                    if is_refusal(&connection.failed(&status), &status) {
                        return Err(status);
                    }
                }
            }
        }
        Err(EtcdError::NoLeader.into())
    }
}

impl Observer for Permissions {
    fn committed(&self, commit: &Commit) {
        // Return false to wake nobody: a commit can't satisfy any waiting task.
        self.auth_state.send_if_modified(|auth_state| {
            if commit.revision > auth_state.copied_revision {
                auth_state.copied_revision = commit.revision;
                auth_state.copied_at = Instant::now();
                if !auth_state.covers_copy() {
                    self.unchecked_commits.fetch_add(1, Ordering::SeqCst);
                }
            }
            false
        });
    }
}

/// Waits until a call on this connection should be repeated at another member.
async fn until_better_alternative(connection: &PooledChannel) {
    loop {
        sleep(RETRY_DELAY).await;
        if connection.has_better_alternative() {
            return;
        }
    }
}

/// Returns an operation of a transaction that reads a range.
fn range_op((key, range_end): &WireRange) -> RequestOp {
    let range = RangeRequest {
        key: key.clone(),
        range_end: range_end.clone(),
        ..RangeRequest::default()
    };
    RequestOp {
        request: Some(Request::RequestRange(range)),
    }
}

/// Returns whether a failure is the source's definite answer. After any other failure, another member may succeed.
fn is_refusal(fault: &Fault, status: &Status) -> bool {
    let is_about_request = matches!(
        fault,
        Fault::Etcd(_) | Fault::Server { .. } | Fault::TooLarge(_)
    );
    let is_transient = matches!(
        status.code(),
        Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded
    );
    is_about_request && !is_transient
}

fn revision(header: Option<ResponseHeader>) -> Result<Revision, Status> {
    let revision = header.and_then(|header| Revision::new(header.revision));
    revision.ok_or_else(|| Status::internal("stentor: the source has responded without a revision"))
}

/// Returns whether a call without credentials was refused because the source requires authentication.
fn is_auth_required_error(refusal: &Status) -> bool {
    refusal.message() == EtcdError::UserEmpty.text()
}
