//! Asks the source what a caller may read, and for its newest revision.
//!
//! A single call provides both: a transaction without compares, with the caller's ranges in the branch that isn't
//! executed. Servers check the permissions for both branches, but read nothing. Since the ranges are linearizable, the
//! revision in the response includes every write that was acknowledged before the call.
//!
//! While the source requires no authentication, all reads that wait share one call.
//!
//! Every read and every new watcher is checked by a call that begins after its arrival. Earlier results are reused in
//! two cases only: for running watches, and for callers without a token while a source without authentication doesn't
//! respond. In both cases, they cover only the changes that were copied within [`MAX_AGE`] of the last check.
//!
//! A running watcher may outlive its token. So the relay learns the token's account when the watcher begins, and later
//! asks about that with its own credentials. etcd has no such call.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::HeaderMap;
use stentor_client::ErrorKind;
use stentor_client::raw::{Error as Fault, Purpose};
use stentor_mvcc::{Commit, Observer};
use stentor_proto::etcdserverpb::auth_client::AuthClient;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{
    AuthUserListRequest, RangeRequest, RequestOp, ResponseHeader, TxnRequest,
};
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

/// Maximum time from the start of a check to the arrival of a change for which it still holds.
const MAX_AGE: Duration = Duration::from_secs(3);

/// Maximum time for which a caller without a token waits for a source that has required no authentication so far.
const ANONYMOUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Time after which a source that has refused its auth status is asked for it again. It may have been upgraded.
const STATUS_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Maximum number of ranges in one check. More could exceed the source's limit for the operations of a transaction.
pub(super) const MAX_RANGES: usize = 64;

/// Maximum number of attempts to ask, each on a connection to a healthy endpoint.
const ATTEMPTS: usize = 3;

/// Delay before the source is asked again after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Metadata key of a response from a relay that has not verified its copy. Relays below it have copied its keys, so
/// they can't rely on theirs either.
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

/// Checks permissions at the source.
pub(super) struct Permissions {
    relay: Arc<Relay>,
    /// Number of shared calls that have begun.
    started_calls: AtomicU64,
    /// Requests another shared call.
    wanted: Notify,
    /// The last response to a shared call, with the number of that call.
    latest: watch::Sender<(u64, Result<Newest, Status>)>,
    /// No other lock is taken while this is borrowed.
    known: watch::Sender<Known>,
    /// Number of times that permissions were found to have changed.
    changes: AtomicU64,
    /// Number of commits that arrived too long after the last check to be covered by it.
    unchecked_commits: AtomicU64,
}

/// Results of earlier calls to the source.
struct Known {
    /// True if the source requires authentication. `None` before its first response, and if that may have changed.
    is_required: Option<bool>,
    /// True if the source has kept a caller waiting, and has not responded since.
    is_silent: bool,
    /// Start of the last check that has noticed all changes of permissions before it.
    checked_at: Option<Instant>,
    /// Newest revision of the copy, and the time of its arrival.
    copied: (Revision, Instant),
}

impl Known {
    /// Returns whether the last check holds for everything in the copy.
    fn is_current(&self) -> bool {
        self.checked_at
            .is_some_and(|at| self.copied.1 < at + MAX_AGE)
    }
}

impl Permissions {
    /// Creates the checks for the clients of `relay`. They need [`Permissions::run`].
    pub(super) fn new(relay: &Arc<Relay>) -> Arc<Permissions> {
        let copied = (relay.revision(), Instant::now());
        let permissions = Arc::new(Permissions {
            relay: relay.clone(),
            started_calls: AtomicU64::new(0),
            wanted: Notify::new(),
            latest: watch::Sender::new((0, Err(EtcdError::NoLeader.into()))),
            known: watch::Sender::new(Known {
                is_required: None,
                is_silent: false,
                checked_at: None,
                copied,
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
    pub(super) async fn learned(&self) {
        // The sender lives as long as `self`.
        let _ = self
            .known
            .subscribe()
            .wait_for(|known| known.is_required.is_some())
            .await;
    }

    /// Checks that the caller may read these ranges. Returns a revision that includes every write that was acknowledged
    /// before this call. Cancel safe.
    ///
    /// # Errors
    /// Returns the refusal of the source, or `NoLeader` if it can't be reached.
    pub(super) async fn confirm(
        &self,
        caller: &Credentials,
        ranges: &[WireRange],
    ) -> Result<Newest, Status> {
        if caller.is_anonymous() || self.is_open() {
            match self.newest_revision().await {
                // Authentication was enabled since the last call.
                Err(refusal) if !caller.is_anonymous() && is_user_missing(&refusal) => {}
                result => return result,
            }
        }
        self.ask(caller, ranges).await
    }

    /// Checks that the caller may read these ranges. Unlike [`Permissions::confirm`], this can succeed without the
    /// source. Cancel safe.
    ///
    /// # Errors
    /// Returns the refusal of the source, or `NoLeader` if it can't be reached and its permissions are needed.
    pub(super) async fn permit(
        &self,
        caller: &Credentials,
        ranges: &[WireRange],
    ) -> Result<(), Status> {
        self.permit_if_unreachable(
            caller,
            Box::pin(async { self.confirm(caller, ranges).await.map(drop) }),
        )
        .await
    }

    /// Checks that the caller is an administrator of the source. Cancel safe.
    ///
    /// # Errors
    /// Returns the refusal of the source, or `NoLeader` if it can't be reached and its permissions are needed.
    pub(super) async fn administration(&self, headers: &HeaderMap) -> Result<(), Status> {
        let check = async {
            match self.newest_revision().await {
                Err(refusal) if is_user_missing(&refusal) => self.ask_administration(headers).await,
                result => result.map(drop),
            }
        };
        self.permit_if_unreachable(&Credentials::of(headers), Box::pin(check))
            .await
    }

    /// Returns the result of `check`. If the source doesn't respond, permits a caller without a token, provided that
    /// everything in the copy was open to all.
    async fn permit_if_unreachable(
        &self,
        caller: &Credentials,
        mut check: BoxFuture<'_, Result<(), Status>>,
    ) -> Result<(), Status> {
        let was_open =
            || caller.is_anonymous() && self.is_open() && self.known.borrow().is_current();
        if !was_open() {
            return check.await;
        }
        if self.known.borrow().is_silent {
            return Ok(());
        }
        match timeout(ANONYMOUS_TIMEOUT, &mut check).await {
            Ok(Err(failure)) if failure.code() == Code::Unavailable && was_open() => Ok(()),
            Ok(result) => result,
            Err(_) if was_open() => {
                self.known.send_modify(|known| known.is_silent = true);
                Ok(())
            }
            Err(_) => check.await,
        }
    }

    /// Returns whether the source is known to require no authentication, as of its last response.
    pub(super) fn is_open(&self) -> bool {
        self.known.borrow().is_required == Some(false)
    }

    /// Like [`Permissions::administration`], but never succeeds without the source.
    async fn ask_administration(&self, headers: &HeaderMap) -> Result<(), Status> {
        let caller = Credentials::of(headers);
        // Only administrators may list the users.
        let call = |channel| {
            let request = caller.request(AuthUserListRequest {});
            async { AuthClient::new(channel).user_list(request).await.map(drop) }
        };
        self.call(call).await
    }

    /// Applies a change of users or roles that has gone through this relay. Call this before responding to it.
    pub(super) async fn accounts_changed(&self) {
        let Err(failure) = self.newest_revision().await else {
            return;
        };
        if !is_user_missing(&failure) {
            // The change may have enabled authentication.
            self.known.send_modify(|known| {
                known.is_required = known.is_required.filter(|is_required| *is_required)
            });
        }
        self.changed();
    }

    /// Returns a number that grows whenever permissions are found to have changed.
    pub(super) fn changes(&self) -> u64 {
        self.changes.load(Ordering::SeqCst)
    }

    /// Returns a number that grows with [`Permissions::changes`], and whenever streams must wait for
    /// [`Permissions::checked`].
    pub(super) fn version(&self) -> u64 {
        self.changes() + self.unchecked_commits.load(Ordering::SeqCst)
    }

    /// Waits until the last check holds for everything in the copy. Cancel safe.
    pub(super) async fn checked(&self) {
        // The sender lives as long as `self`.
        let _ = self.known.subscribe().wait_for(Known::is_current).await;
    }

    fn changed(&self) {
        self.changes.fetch_add(1, Ordering::SeqCst);
    }

    /// Periodically checks whether authentication was enabled, or permissions were changed. Never returns.
    async fn monitor(&self) {
        let mut auth_revision = None;
        let mut refused_at = None::<Instant>;
        // The first check makes all streams ask again, so it runs at once, before there are any.
        let mut ticks = interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            if !self
                .newest_revision()
                .await
                .is_err_and(|refusal| is_user_missing(&refusal))
            {
                continue;
            }
            let asked_at = Instant::now();
            if refused_at.is_none_or(|at| at.elapsed() >= STATUS_RETRY_DELAY) {
                let Ok(status) =
                    timeout(CONNECT_TIMEOUT, self.relay.source().client().auth_status()).await
                else {
                    continue;
                };
                match status {
                    Ok(status)
                        if auth_revision.replace(status.revision) == Some(status.revision) => {}
                    // etcd 3.4 lacks the method, and some later versions allow it only to administrators.
                    Err(error)
                        if matches!(
                            error.kind(),
                            ErrorKind::PermissionDenied | ErrorKind::Unsupported
                        ) =>
                    {
                        if refused_at.replace(asked_at).is_none() {
                            info!(
                                error = format_args!("{error:#}"),
                                "can't notice changed permissions: as in etcd, they don't affect running watches"
                            );
                        }
                    }
                    Err(error)
                        if matches!(
                            error.kind(),
                            ErrorKind::Unavailable | ErrorKind::DeadlineExceeded
                        ) =>
                    {
                        continue;
                    }
                    // If the relay itself can't log in, each stream has to ask with its own token.
                    Ok(_) | Err(_) => self.changed(),
                }
            }
            self.known
                .send_modify(|known| known.checked_at = known.checked_at.max(Some(asked_at)));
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
        let response = self.call(|channel| {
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
    pub(super) async fn refused(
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
            let Err(refusal) = self.confirm(&caller.credentials, batch).await else {
                continue;
            };
            match EtcdError::from_text(refusal.message()) {
                _ if refusal.code() == Code::Unavailable => {
                    batches.push(batch);
                    sleep(RETRY_DELAY).await;
                }
                // The refusal doesn't name the range.
                Some(EtcdError::PermissionDenied) if batch.len() > 1 => {
                    batches.extend(batch.chunks(batch.len() / 2))
                }
                Some(reason @ (EtcdError::PermissionDenied | EtcdError::UserEmpty)) => {
                    refused.extend(
                        batch
                            .iter()
                            .cloned()
                            .map(|(key, end)| (KeyInterval::from_wire(key, end), reason)),
                    );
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

    /// Like [`Permissions::refused`], for a caller whose token is no longer valid.
    async fn refused_to_account(
        &self,
        account: &Account,
        ranges: &[WireRange],
    ) -> Option<Vec<(KeyInterval, EtcdError)>> {
        let mut refused = Vec::new();
        for batch in ranges.chunks(MAX_RANGES) {
            let permitted = self.ask_read_access(account, batch).await?;
            for (index, (key, end)) in batch.iter().cloned().enumerate() {
                if !*permitted.get(index)? {
                    refused.push((
                        KeyInterval::from_wire(key, end),
                        EtcdError::PermissionDenied,
                    ));
                }
            }
        }

        // If nothing is left, the user may have been deleted and created again. Its client can then log in and resume.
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
            // A stream isn't polled while its client doesn't read, which must not hold up the relay's other calls.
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

    /// Returns the newest revision of a source without authentication, from a call that begins after this one. Cancel
    /// safe.
    async fn newest_revision(&self) -> Result<Newest, Status> {
        let begun = self.started_calls.load(Ordering::SeqCst);
        let mut latest = self.latest.subscribe();
        self.wanted.notify_one();
        // The sender lives as long as `self`.
        let _ = latest.wait_for(|(number, _)| *number > begun).await;
        latest.borrow().1.clone()
    }

    /// Makes the calls without credentials, one at a time. Each serves all callers that arrived before it. Callers
    /// don't make them by themselves, since a stream isn't polled while its client doesn't read. Never returns.
    async fn make_shared_calls(&self) {
        loop {
            self.wanted.notified().await;
            let number = self.started_calls.fetch_add(1, Ordering::SeqCst) + 1;
            let asked_at = Instant::now();
            let any_key = (self.relay.source().first_key(), Bytes::new());
            let newest = self.ask(&Credentials::default(), &[any_key]).await;
            self.known.send_modify(|known| match &newest {
                Ok(_) => {
                    *known = Known {
                        is_required: Some(false),
                        is_silent: false,
                        checked_at: Some(asked_at),
                        ..*known
                    }
                }
                Err(refusal) if is_user_missing(refusal) => {
                    known.is_silent = false;
                    if known.is_required.replace(true) != Some(true) {
                        self.changed();
                    }
                }
                Err(_) => known.is_silent = true,
            });
            self.latest.send_modify(|latest| *latest = (number, newest));
        }
    }

    /// Asks whether the caller may read these ranges, and for the newest revision. The request is linearizable, since
    /// a member that is behind may have older permissions than the copy has keys.
    async fn ask(&self, caller: &Credentials, ranges: &[WireRange]) -> Result<Newest, Status> {
        let range = |(key, range_end): &WireRange| RequestOp {
            request: Some(Request::RequestRange(RangeRequest {
                key: key.clone(),
                range_end: range_end.clone(),
                ..RangeRequest::default()
            })),
        };
        let txn = TxnRequest {
            failure: ranges.iter().map(range).collect(),
            ..TxnRequest::default()
        };
        let call = |channel| {
            let request = caller.request(txn.clone());
            async {
                let response = KvClient::new(channel).txn(request).await?;
                let header = response.get_ref().header;
                self.relay.saw_term(header.unwrap_or_default().raft_term);
                Ok(Newest {
                    revision: revision(header)?,
                    is_verified: !response.metadata().contains_key(UNVERIFIED),
                })
            }
        };
        self.call(call).await
    }

    /// Calls the source until it responds. `call` must not change anything.
    ///
    /// The call has no time limit, since a slow source isn't a lost one. The connection's pings tell them apart.
    async fn call<T, F>(&self, call: impl Fn(Channel) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        for _ in 0..ATTEMPTS {
            let Ok(connection) =
                timeout(CONNECT_TIMEOUT, self.relay.connection(Purpose::Call)).await
            else {
                break;
            };
            match call(connection.channel.clone()).await {
                Ok(response) => {
                    connection.succeeded();
                    return Ok(response);
                }
                Err(status) => {
                    // Refusals are for the caller. After other failures, another member may succeed.
                    let is_refusal = matches!(
                        connection.failed(&status),
                        Fault::Etcd(_) | Fault::Server { .. } | Fault::TooLarge(_)
                    );
                    if is_refusal
                        && !matches!(
                            status.code(),
                            Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded
                        )
                    {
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
        // A commit can't satisfy any waiting task, so none is woken.
        self.known.send_if_modified(|known| {
            if commit.revision > known.copied.0 {
                known.copied = (commit.revision, Instant::now());
                self.unchecked_commits
                    .fetch_add(u64::from(!known.is_current()), Ordering::SeqCst);
            }
            false
        });
    }
}

fn revision(header: Option<ResponseHeader>) -> Result<Revision, Status> {
    let revision = header.and_then(|header| Revision::new(header.revision));
    revision.ok_or_else(|| Status::internal("stentor: the source has responded without a revision"))
}

/// Returns whether a call without credentials was refused because the source requires authentication.
fn is_user_missing(refusal: &Status) -> bool {
    refusal.message() == EtcdError::UserEmpty.text()
}
