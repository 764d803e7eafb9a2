//! Checks calls before they reach their service: clients may require a leader, a learner serves few methods, and
//! clients may have to authenticate.

use std::sync::Arc;

use futures::FutureExt;
use futures::future::WeakShared;
use http::{Extensions, HeaderMap, HeaderName};
use parking_lot::Mutex;
use stentor_mvcc::check;
use stentor_node::{
    Accounts, FAILOVER_TIME, Integrity, LeaderWatch, LocalState, Node, ProposeError, Reads,
    TokenError,
};
use stentor_proto::EtcdError;
use stentor_proto::grpc::{Learner, MethodAccess, MethodKind, methods};
use stentor_proto::introspectionpb::read_access_request;
use stentor_state::Caller;
use stentor_state::auth::AccessRequest;
use stentor_transport::{
    Admitted, CallInfo, CallRefusal, CertificateName, Interceptor, Interruption, timeline,
};
use tonic::{Code, Status};

use crate::metrics::ClientMetrics;

/// Metadata key with the API version of the client.
const CLIENT_VERSION: HeaderName = HeaderName::from_static("client-api-version");

/// Metadata key with which clients require a member that has a leader.
const HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");

/// Metadata key of calls that a proxy has forwarded, such as etcd's JSON gateway or a relay: the certificate of the
/// connection belongs to the proxy and doesn't identify the caller.
const FORWARDED: HeaderName = HeaderName::from_static("grpcgateway-accept");

/// Status with which streams are ended if there is no leader, so that clients reconnect to another member.
const NO_LEADER: (Code, &str) = (Code::Unavailable, "etcdserver: no leader");

/// Message of a member that [lacks authentication](LocalState::lacks_authentication).
const AUTHENTICATION_OFF: &str = "stentor: this member serves nobody without a login, but authentication was \
     disabled through another member: enable it there, or restart this member without --initial-root-password-file";

/// Memory in bytes for a compare or an operation of a transaction, with its part of the response apart from the pairs.
const OPERATION_BYTES: usize = 1 << 10;

/// Size in bytes above which a request is decoded only for an authenticated user. Smaller requests are validated before
/// authentication, so that their errors come in etcd's order.
const MAX_ANONYMOUS_BYTES: usize = 4 << 10;

/// How long a stream continues without a leader.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaderTimeout {
    /// The client doesn't require a leader.
    Unlimited,
    /// A few election timeouts, as in etcd.
    Election,
    /// [`FAILOVER_TIME`], during which the stream sends nothing. For members whose log is in a database: the other
    /// members probably can't reach that database either, so reconnecting wouldn't help.
    Failover,
}

impl LeaderTimeout {
    pub(crate) fn of(local: &LocalState, path: &str, headers: &HeaderMap) -> LeaderTimeout {
        if !asks_for_leader(headers) {
            return LeaderTimeout::Unlimited;
        }

        // Our own client resumes its watches, so it loses nothing by trying another member early.
        if local.is_on_journal()
            && path == "/etcdserverpb.Watch/Watch"
            && !is_stentor_client(headers)
        {
            LeaderTimeout::Failover
        } else {
            LeaderTimeout::Election
        }
    }
}

/// Returns the interceptor for all client calls. Large transactions beyond `max_txn_ops` aren't decoded.
pub fn interceptor(node: &Node, max_txn_ops: usize, metrics: Arc<ClientMetrics>) -> Interceptor {
    let gate = CallGate {
        reads: node.reads.clone(),
        accounts: node.accounts.clone(),
        local: node.local.clone(),
        integrity: node.integrity.clone(),
        leader: node.leadership.watch(),
        interruptions: Mutex::default(),
    };

    Interceptor::new(move |call| {
        let version = client_version(call.headers).map_err(Status::from)?;
        if let Some(kind) = call.kind {
            metrics.received(kind, version);
        }

        gate.check_available(call)?;

        let mut admitted = Admitted::default();
        if let Some(caller) = gate.authenticate(call)? {
            admitted.extensions.insert(caller);
        }
        admitted.decoded_bytes = decoded_bytes(call, max_txn_ops).map_err(Status::from)?;
        if call.kind.is_some_and(MethodKind::server_streams) {
            admitted.interruption = Some(gate.shared_interruption(call));
        }
        Ok(admitted)
    })
}

/// Returns the memory that a decoded request takes in addition to its message. Only repeated fields make it significant.
///
/// # Errors
/// Returns `TooManyOps` for a large transaction with more than `max_ops` operations.
fn decoded_bytes(
    CallInfo { path, message, .. }: CallInfo<'_>,
    max_ops: usize,
) -> Result<usize, EtcdError> {
    Ok(match path {
        "/etcdserverpb.KV/Txn" => {
            // The service checks a small transaction itself, so that its errors come in etcd's order.
            let max_ops = if message.len() > MAX_ANONYMOUS_BYTES {
                max_ops
            } else {
                usize::MAX
            };
            check::encoded_txn(message, max_ops)? * OPERATION_BYTES
        }
        "/etcdserverpb.Cluster/MemberAdd" | "/etcdserverpb.Cluster/MemberUpdate" => {
            message.len() * size_of::<String>()
        }
        "/stentor.introspection.v1.Introspection/Watchers" => message.len() * size_of::<i32>(),
        "/stentor.introspection.v1.Introspection/ReadAccess" => {
            message.len() * size_of::<read_access_request::Range>()
        }
        _ => 0,
    })
}

/// Returns the caller of a request, as determined by the [`interceptor`].
pub fn caller(extensions: &Extensions) -> Caller {
    extensions.get().cloned().unwrap_or_default()
}

/// Returns the API version of the client.
///
/// # Errors
/// Returns an error if the version is not text.
fn client_version(headers: &HeaderMap) -> Result<Option<&str>, EtcdError> {
    let Some(version) = headers.get(CLIENT_VERSION) else {
        return Ok(None);
    };
    match std::str::from_utf8(version.as_bytes()) {
        Ok(version) => Ok(Some(version)),
        Err(_) => Err(EtcdError::InvalidClientAPIVersion),
    }
}

/// Determines which methods the member can serve at the moment, and who may call them.
struct CallGate {
    local: Arc<LocalState>,
    integrity: Arc<Integrity>,
    reads: Arc<Reads>,
    accounts: Arc<Accounts>,
    leader: LeaderWatch,
    /// The futures that end open streams, indexed by [`LeaderTimeout`] and by whether the stream is [served during a
    /// dispute](is_served_in_dispute). Streams share them, since each takes two kilobytes.
    interruptions: Mutex<[[Option<WeakShared<Interruption>>; 2]; 3]>,
}

impl CallGate {
    /// Identifies the caller, and checks the permission that the method requires. Returns `None` if authentication is
    /// disabled or the method is public.
    ///
    /// A member that lags behind may not know a new user, token or role yet. It then catches up and checks again.
    fn authenticate(&self, call: CallInfo<'_>) -> Result<Option<Caller>, CallRefusal> {
        let access = match methods::find(call.path) {
            Some(method) if method.access != MethodAccess::Public => method.access,
            _ => return Ok(None),
        };

        let view = self.local.view();
        if !view.auth().is_enabled() {
            if self.local.settings.requires_login {
                return Err(Status::unavailable(AUTHENTICATION_OFF).into());
            }
            return Ok(None);
        }

        let caller = match identify(&self.accounts, call) {
            Ok(caller) => caller,
            Err(TokenError::Invalid) => Caller::Unidentified(EtcdError::InvalidAuthToken),
            Err(TokenError::NotAppliedYet) => {
                return Err(self.retry_after_catch_up(EtcdError::InvalidAuthToken));
            }
        };
        if let Caller::User(identity) = &caller {
            timeline::set_user(identity.name.clone());
        }

        let request = match access {
            // The service checks permissions after decoding. Don't decode a large request for an unknown user.
            MethodAccess::ByService if call.message.len() > MAX_ANONYMOUS_BYTES => {
                AccessRequest::Any
            }
            MethodAccess::Public | MethodAccess::ByService => return Ok(Some(caller)),
            MethodAccess::User => AccessRequest::Any,
            MethodAccess::Administrator => AccessRequest::Administration,
        };
        match view.authorize(&caller, &request) {
            Ok(()) => Ok(Some(caller)),
            Err(refusal) if caller.user().is_none() && access != MethodAccess::ByService => {
                Err(Status::from(refusal).into())
            }
            Err(refusal) => Err(self.retry_after_catch_up(refusal)),
        }
    }

    /// Returns a refusal that lets the member catch up with the leader, after which the call is checked again.
    fn retry_after_catch_up(&self, refusal: EtcdError) -> CallRefusal {
        let reads = self.reads.clone();
        let catch_up = async move {
            // If the member can't catch up, the second check refuses the call.
            let _ = reads.catch_up().await;
        };
        CallRefusal::Retry(refusal.into(), catch_up.boxed())
    }

    /// Checks that the member is in a state to serve the call.
    ///
    /// # Errors
    /// Returns [`Integrity::REFUSAL`], [`Integrity::DISPUTE`], `NoLeader` or `NotSupportedForLearner` if the member
    /// can't serve the method.
    fn check_available(&self, CallInfo { path, headers, .. }: CallInfo<'_>) -> Result<(), Status> {
        self.integrity.check().map_err(ProposeError::from)?;
        if self.integrity.is_disputed() && !is_served_in_dispute(path) {
            let (code, message) = Integrity::DISPUTE;
            return Err(Status::new(code, message));
        }

        if !self.leader.has_current_lineage()
            || (asks_for_leader(headers) && !self.leader.has_leader())
        {
            return Err(EtcdError::NoLeader.into());
        }

        if self.local.is_learner() && !learner_serves(path, self.local.settings.learner_serves) {
            return Err(EtcdError::NotSupportedForLearner.into());
        }
        Ok(())
    }

    /// Returns the future that ends a stream when its client should reconnect to another member. That is when:
    /// - the leader is lost, if the client requires one, and otherwise when this member has halted;
    /// - the other members refuse this member;
    /// - its data is damaged or disputed.
    fn shared_interruption(&self, CallInfo { path, headers, .. }: CallInfo<'_>) -> Interruption {
        let leader_timeout = LeaderTimeout::of(&self.local, path, headers);
        let survives_dispute = is_served_in_dispute(path);

        let mut interruptions = self.interruptions.lock();
        let cached_future =
            &mut interruptions[leader_timeout as usize][usize::from(survives_dispute)];
        let shared = match cached_future.as_ref().and_then(WeakShared::upgrade) {
            // Reuse the future only while it is pending. A completed one would end the new stream for a cause that may
            // be over.
            Some(pending) if pending.peek().is_none() => pending,
            _ => self
                .new_interruption(leader_timeout, survives_dispute)
                .shared(),
        };

        *cached_future = shared.downgrade();
        shared.boxed()
    }

    fn new_interruption(
        &self,
        leader_timeout: LeaderTimeout,
        survives_dispute: bool,
    ) -> Interruption {
        let leader = self.leader.clone();
        let refused = self.leader.clone().refused();
        let damaged = self.integrity.damaged();
        let disputed = self.integrity.disputed();
        let leader_lost = async move {
            match leader_timeout {
                LeaderTimeout::Unlimited => leader.halted().await,
                LeaderTimeout::Election => leader.lost().await,
                LeaderTimeout::Failover => leader.lost_for(FAILOVER_TIME).await,
            }
        };

        // Opt out of tokio's cooperative budget. Otherwise one stream that has used up its budget would wake all
        // streams that share this future.
        Box::pin(tokio::task::unconstrained(async move {
            tokio::select! {
                biased;
                _ = damaged => Integrity::REFUSAL,
                () = disputed, if !survives_dispute => Integrity::DISPUTE,
                () = leader_lost => NO_LEADER,
                () = refused => NO_LEADER,
            }
        }))
    }
}

/// Returns whether the method at `path` is served during a *dispute*, in which members disagree about the data. These
/// are the methods that an operator needs to resolve it, and the renewal of leases.
fn is_served_in_dispute(path: &str) -> bool {
    const SERVED: [&str; 5] = [
        "/etcdserverpb.Cluster/",
        "/etcdserverpb.Maintenance/",
        "/etcdserverpb.Auth/Authenticate",
        "/etcdserverpb.Lease/LeaseKeepAlive",
        "/grpc.",
    ];
    SERVED.iter().any(|served| path.starts_with(served))
}

/// Returns whether a learner serves the method at `path`. `is_allowed` is the setting `--learner-serves`.
fn learner_serves(path: &str, is_allowed: bool) -> bool {
    match methods::find(path).map(|method| method.learner) {
        Some(Learner::Serves) => true,
        Some(Learner::IfAllowed) => is_allowed,
        Some(Learner::Refuses) => false,
        None => !path.starts_with("/etcdserverpb."),
    }
}

/// Returns the caller according to its token or, if there is none, its certificate. Authentication must be enabled.
///
/// # Errors
/// Returns a [`TokenError`] if the token identifies no user.
fn identify(accounts: &Accounts, call: CallInfo<'_>) -> Result<Caller, TokenError> {
    if let Some(token) = token(call.headers) {
        return Ok(accounts.identify(token)?.unwrap_or_default());
    }

    if let Some(CertificateName(name)) = call.extensions.get()
        && !call.headers.contains_key(FORWARDED)
    {
        return Ok(accounts.identify_certificate(name).unwrap_or_default());
    }

    Ok(Caller::Anonymous)
}

/// Returns the name of the calling user, if authentication is enabled and the user is known.
pub fn user(accounts: &Accounts, call: CallInfo<'_>) -> Option<Arc<str>> {
    match identify(accounts, call) {
        Ok(Caller::User(identity)) if accounts.is_enabled() => Some(identity.name),
        _ => None,
    }
}

/// Returns the token of a call: the metadata `token`, or `authorization`, which the JSON gateway of etcd uses.
fn token(headers: &HeaderMap) -> Option<&str> {
    let token = headers
        .get("token")
        .or_else(|| headers.get(http::header::AUTHORIZATION))?;
    // A token that isn't text is invalid, rather than missing.
    let token = token.to_str().unwrap_or_default();
    Some(token.strip_prefix("Bearer ").unwrap_or(token))
}

/// Returns whether the call comes from `stentor-client`.
fn is_stentor_client(headers: &HeaderMap) -> bool {
    let Some(agent) = headers.get(http::header::USER_AGENT) else {
        return false;
    };
    agent
        .to_str()
        .is_ok_and(|agent| agent.contains("stentor-client/"))
}

fn asks_for_leader(headers: &HeaderMap) -> bool {
    headers
        .get(HAS_LEADER)
        .is_some_and(|value| value.as_bytes() == b"true")
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    fn with_version(bytes: &[u8]) -> HeaderMap {
        HeaderMap::from_iter([(CLIENT_VERSION, HeaderValue::from_bytes(bytes).unwrap())])
    }

    #[test]
    fn non_ascii_client_versions_are_refused() {
        assert_eq!(
            client_version(&with_version(b"3.\xff")),
            Err(EtcdError::InvalidClientAPIVersion)
        );
        assert_eq!(
            client_version(&with_version("3.7 – or so".as_bytes())),
            Ok(Some("3.7 – or so"))
        );
        assert_eq!(client_version(&HeaderMap::new()), Ok(None));
    }

    #[test]
    fn learners_serve_few_of_etcds_methods() {
        let serves = |path| [false, true].map(|is_allowed| learner_serves(path, is_allowed));
        assert_eq!(serves("/etcdserverpb.KV/Range"), [true, true]);
        assert_eq!(serves("/etcdserverpb.Watch/Watch"), [false, true]);
        assert_eq!(serves("/etcdserverpb.KV/Put"), [false, false]);
        assert_eq!(serves("/grpc.health.v1.Health/Check"), [true, true]);
    }

    #[test]
    fn a_lost_leader_has_etcds_error() {
        let (code, text) = NO_LEADER;
        assert_eq!(
            (code, text),
            (
                Status::from(EtcdError::NoLeader).code(),
                EtcdError::NoLeader.text()
            )
        );
    }
}
