//! Chooses an endpoint, and holds the connections to all of them.
//!
//! Health belongs to a connection and the member behind it, since one endpoint may lead to many members. A connection
//! that fails is discarded, and only a check contacts its endpoint until a new one has reached a healthy member.
//!
//! | module | purpose |
//! |---|---|
//! | `health` | the health of each endpoint, and the choice between them; free of I/O |
//! | `endpoints` | the endpoints and their connections |
//! | `identity` | the cluster to which the client belongs; free of I/O |
//! | `check` | checks the identity of a member, and whether it can serve |

mod check;
mod endpoints;
mod health;
mod identity;

use std::error::Error as _;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use stentor_proto::etcdserverpb::ResponseHeader;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::Instrument as _;

use crate::endpoint::InvalidEndpoint;
use crate::fault::{EndpointProblem, Fault, Reaction};
use crate::reason::Reason;
use crate::transport::connection::Dialed;
use crate::transport::pool::endpoints::{Endpoints, PooledEndpoint};
use crate::transport::pool::health::Health;
use crate::transport::pool::identity::Identity;
use crate::transport::race::{HEAD_START, first_of, staggered};
use crate::transport::runtime::Owner;
use crate::transport::token::Token;
use crate::transport::{ClientEvent, Connection, DialOptions, Observer, Purpose, Random, spans};
use crate::{Backoff, Endpoint, Error, ErrorKind};

pub(crate) use health::{HEDGE_COOLDOWN, Silence};
pub(crate) use identity::Successors;

/// The endpoints of a client and its connections to them. Clones share them.
#[derive(Clone)]
pub(crate) struct Pool(Arc<PoolState>);

/// Options of a connection pool.
#[derive(Clone)]
pub(crate) struct PoolOptions {
    pub(crate) endpoints: Vec<Endpoint>,
    pub(crate) dial: DialOptions,
    pub(crate) backoff: Backoff,
    /// Time without any data after which a call counts as silent.
    pub(crate) try_timeout: Duration,
    pub(crate) successors: Successors,
    pub(crate) observer: Observer,
    pub(crate) owner: Owner,
    /// The newest token, which the pools of single members share. Checks use it, but don't replace it.
    pub(crate) token: Arc<Mutex<Option<Token>>>,
}

/// Lock order: `members`, `health`, the slot of a connection. The other locks are held alone.
struct PoolState {
    options: PoolOptions,
    members: Mutex<Endpoints>,
    identity: Mutex<Identity>,
    is_behind_proxy: AtomicBool,
    health: Mutex<Health>,
    /// Notified when an endpoint recovers or the endpoints change.
    recoveries: watch::Sender<()>,
    /// Notified when a failure shows that every endpoint fails because of TLS or its cluster.
    distrust: watch::Sender<()>,
}

/// Time without any usable member of the reported ones before the program's endpoints are tried again.
const RETRY_ORIGINALS_AFTER: Duration = Duration::from_secs(10);

/// Number of members that the client expects behind an only endpoint.
const USUAL_MEMBERS: usize = 3;

/// Preference for an endpoint, best first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Usual,
    /// A connection to this endpoint is already being opened for other calls, so it may be unreachable.
    Awaited,
    Avoided,
}

impl Pool {
    pub(crate) fn new(options: PoolOptions, random: Random) -> Pool {
        let health = Health::new(options.endpoints.len(), options.backoff, random);
        Pool(Arc::new(PoolState {
            members: Mutex::new(Endpoints::new(options.endpoints.clone())),
            options,
            identity: Mutex::default(),
            is_behind_proxy: AtomicBool::new(false),
            health: Mutex::new(health),
            recoveries: watch::Sender::default(),
            distrust: watch::Sender::default(),
        }))
    }

    /// Returns the newest token, if one was fetched.
    pub(crate) fn token(&self) -> Option<Token> {
        self.0.options.token.lock().clone()
    }

    /// Sets the token for future requests.
    pub(crate) fn set_token(&self, token: Token) {
        *self.0.options.token.lock() = Some(token);
    }

    pub(crate) fn try_timeout(&self) -> Duration {
        self.0.options.try_timeout
    }

    pub(crate) fn owner(&self) -> &Owner {
        &self.0.options.owner
    }

    /// Returns the number of endpoints.
    pub(crate) fn len(&self) -> usize {
        self.0.members.lock().known.len()
    }

    /// Returns the endpoints with their numbers.
    pub(crate) fn endpoints(&self) -> Vec<(usize, Endpoint)> {
        self.0
            .members
            .lock()
            .known
            .iter()
            .map(|(index, member)| (*index, member.endpoint.clone()))
            .collect()
    }

    /// Checks that an endpoint matches the TLS settings.
    pub(crate) fn admit(&self, endpoint: &Endpoint) -> Result<(), InvalidEndpoint> {
        self.0.options.dial.admit(endpoint)
    }

    /// Replaces the endpoints, as requested by the program.
    pub(crate) fn set_endpoints(&self, endpoints: Vec<Endpoint>) {
        self.0.members.lock().original.clone_from(&endpoints);
        self.replace_endpoints(endpoints);
    }

    /// Replaces the endpoints. Those with an equal host and port keep their state. Connections to removed ones are not
    /// used for new calls.
    pub(crate) fn replace_endpoints(&self, endpoints: Vec<Endpoint>) {
        self.0.members.lock().set(endpoints, &mut self.health());
        self.0.recoveries.send_replace(());
    }

    /// Returns whether an endpoint is still one of the client's.
    pub(crate) fn has(&self, index: usize) -> bool {
        self.0.members.lock().known.contains_key(&index)
    }

    /// Returns the health of the endpoints.
    pub(crate) fn health(&self) -> MutexGuard<'_, Health> {
        self.0.health.lock()
    }

    /// Returns a receiver that is notified when other endpoints become usable.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.0.recoveries.subscribe()
    }

    /// Returns a receiver that is notified when a further failure shows that every endpoint fails because of TLS or its cluster.
    /// Only an operator can change that, so callers should not wait for it.
    pub(crate) fn distrust(&self) -> watch::Receiver<()> {
        self.0.distrust.subscribe()
    }

    /// Waits for a future, unless every endpoint turns out to lead to a cluster that the client doesn't accept.
    pub(crate) async fn unless_replaced<T>(
        &self,
        future: impl Future<Output = T>,
    ) -> Result<T, Fault> {
        let replaced = async {
            let mut distrust = self.distrust();
            while distrust.changed().await.is_ok()
                && self.health().distrust() != Some(ErrorKind::OtherCluster)
            {}
            self.findings(None)
        };
        tokio::select! {
            biased;
            output = future => Ok(output),
            Some(findings) = replaced => Err(Fault::Replaced(findings)),
        }
    }

    /// Returns a connection to a usable endpoint. If one is slow, others are tried in parallel. Waits while all
    /// endpoints are unhealthy, so callers need a deadline. Cancel safe: an attempt to connect continues in the
    /// background.
    pub(crate) async fn connection(&self, purpose: Purpose, avoid: Option<usize>) -> Connection {
        let mut recoveries = self.0.recoveries.subscribe();
        loop {
            // Marked before the candidates are read, or a recovery in between would leave this waiting.
            recoveries.mark_unchanged();
            let candidates = self.0.candidates(purpose, avoid);
            if let Some(connection) = candidates
                .first()
                .and_then(|&index| self.0.open_connection(index, purpose))
            {
                return connection;
            }
            let opening = first_of(candidates, HEAD_START, |index| self.0.open(index, purpose));
            tokio::select! {
                biased;
                Ok(connection) = opening => return connection,
                // The sender lives as long as the pool.
                _ = recoveries.changed() => {}
            }
        }
    }

    /// Waits until an etcd-compatible server has responded. Cancel safe.
    pub(crate) async fn reached(&self) {
        loop {
            let connection = self.connection(Purpose::Call, None).await;
            match self.status(&connection, self.try_timeout()).await {
                Ok(_) => return self.succeeded(&connection),
                Err(problem) => self.failed(&connection, problem),
            }
        }
    }

    /// Returns a connection to the first endpoint, even if it is unhealthy.
    pub(crate) async fn first(&self, purpose: Purpose) -> Result<Connection, Fault> {
        self.0.open(0, purpose).await
    }

    /// Returns a pool with the same options and token for a single endpoint.
    #[cfg(feature = "admin")]
    pub(crate) fn for_endpoint(&self, endpoint: Endpoint, random: Random) -> Pool {
        let options = PoolOptions {
            endpoints: vec![endpoint],
            ..self.0.options.clone()
        };
        Pool::new(options, random)
    }

    /// Records that a call on the connection got a response.
    pub(crate) fn succeeded(&self, connection: &Connection) {
        let came_back = self.health().succeeded(connection.index, Instant::now());
        if came_back {
            let endpoint = connection.endpoint.clone();
            tracing::info!(%endpoint, "endpoint recovered");
            self.0
                .options
                .observer
                .emit(|| ClientEvent::EndpointUp { endpoint });
            self.0.recoveries.send_replace(());
        }
    }

    /// Records the failure of a call. A passed deadline says nothing about the member, since it may have been short.
    pub(crate) fn report(&self, connection: &Connection, fault: &Fault) {
        match fault.reaction() {
            Reaction::RetryElsewhere(Some(problem))
                if !matches!(fault, Fault::DeadlineExceeded) =>
            {
                self.failed(connection, problem);
            }
            // The connection may have been opened before the first login, when its cluster could not be checked.
            Reaction::RetryWithNewToken
                if connection.number == 0 && connection.member.get().is_none() =>
            {
                self.discard(connection);
            }
            _ => {}
        }
    }

    /// Records that a connection or its member is unhealthy.
    pub(crate) fn failed(&self, connection: &Connection, problem: EndpointProblem) {
        connection.failed.store(true, Ordering::Relaxed);
        if !self.discard(connection) {
            // A newer connection is in use, which this failure doesn't affect.
            return;
        }
        if let (EndpointProblem::Unfit(_), Some(endpoint)) =
            (&problem, self.0.member(connection.index))
        {
            endpoint.leave(connection.member.get());
        }
        self.problem(connection.index, problem);
    }

    /// Stops using a connection for new calls. Returns false if it has been replaced, or is being replaced.
    pub(crate) fn discard(&self, connection: &Connection) -> bool {
        let Some(member) = self.0.member(connection.index) else {
            return false;
        };
        member
            .slot(connection.purpose)
            .connection
            .discard(|held| held.number == connection.number)
    }

    /// Returns whether several members have responded over one connection.
    pub(crate) fn is_behind_proxy(&self) -> bool {
        self.0.is_behind_proxy.load(Ordering::Relaxed)
    }

    /// Records which member has responded, and checks that it belongs to the client's cluster.
    pub(crate) fn identify(
        &self,
        connection: &Connection,
        header: Option<ResponseHeader>,
    ) -> Result<(), Fault> {
        let endpoint = &connection.endpoint;
        let Some(ResponseHeader {
            cluster_id: cluster,
            member_id,
            ..
        }) = header
        else {
            return Ok(());
        };
        if *connection.member.get_or_init(|| member_id) != member_id {
            self.0.is_behind_proxy.store(true, Ordering::Relaxed);
        }
        let Err(own) = self
            .identity()
            .responded(connection.index, cluster, Instant::now())
        else {
            return Ok(());
        };
        // An idle client would otherwise never hear that its cluster is still there.
        self.suspect(None);
        Err(Fault::OtherCluster {
            endpoint: endpoint.to_string(),
            cluster,
            own,
        })
    }

    pub(crate) fn identity(&self) -> MutexGuard<'_, Identity> {
        self.0.identity.lock()
    }

    /// Returns the reason why no endpoint is usable, if there is one.
    pub(crate) fn why_unavailable(&self) -> Option<Error> {
        let kind = self.health().distrust().unwrap_or(ErrorKind::Unavailable);
        Some(Error::with(kind, self.findings(None)?))
    }

    /// Joins the [findings](Health::finding) of all endpoints.
    pub(crate) fn findings(&self, sent: Option<Instant>) -> Option<Reason> {
        let finding = |(index, endpoint): (usize, Endpoint)| {
            let finding = self.health().finding(index, sent)?;
            Some(if finding.as_str().contains(endpoint.as_str()) {
                finding
            } else {
                finding.context(endpoint)
            })
        };
        let mut findings: Vec<_> = self.endpoints().into_iter().filter_map(finding).collect();
        // Reports append the source to the message, so the finding that it belongs to comes last.
        findings.sort_by_key(|finding| finding.source().is_some());
        let text = findings
            .iter()
            .map(Reason::as_str)
            .collect::<Vec<_>>()
            .join("; ");
        Some(findings.pop()?.worded(text))
    }

    /// Marks an endpoint as unhealthy.
    fn problem(&self, index: usize, problem: EndpointProblem) {
        let reason = problem.text().to_owned();
        let is_new_problem = self
            .health()
            .is_new_problem(index, &problem, Instant::now());
        let went_down = self.health().failed(index, problem, Instant::now());
        if self.health().distrust().is_some() {
            self.0.distrust.send_replace(());
        }
        if (went_down || is_new_problem)
            && let Some(member) = self.0.member(index)
        {
            let endpoint = member.endpoint.clone();
            if is_new_problem {
                tracing::warn!(%endpoint, reason, "endpoint failed");
            }
            self.0
                .options
                .observer
                .emit(|| ClientEvent::EndpointDown { endpoint, reason });
        }
        if went_down {
            self.start_check(index, None);
        }
    }
}

impl PoolState {
    fn member(&self, index: usize) -> Option<Arc<PooledEndpoint>> {
        self.members.lock().known.get(&index).cloned()
    }

    /// Returns the usable endpoints, best first.
    fn candidates(&self, purpose: Purpose, avoid: Option<usize>) -> Vec<usize> {
        let members = self.members.lock();
        let is_awaited = |index| {
            members
                .known
                .get(&index)
                .is_some_and(|m| m.slot(purpose).connection.is_fetching())
        };
        self.health.lock().candidates(|index| match Some(index) {
            avoided if avoided == avoid => Rank::Avoided,
            _ if is_awaited(index) => Rank::Awaited,
            _ => Rank::Usual,
        })
    }

    /// Returns the connection for this purpose, if it is open.
    fn open_connection(&self, index: usize, purpose: Purpose) -> Option<Connection> {
        self.member(index)?
            .slot(purpose)
            .connection
            .value()
            .filter(Connection::is_open)
    }

    /// Returns the connection for this purpose, and opens it if necessary.
    async fn open(
        self: &Arc<PoolState>,
        index: usize,
        purpose: Purpose,
    ) -> Result<Connection, Fault> {
        let member = self.member(index).ok_or(Fault::NoEndpoint)?;
        let is_only = self.members.lock().known.len() == 1;
        // An only endpoint gets as many parallel attempts as its members would if each had its own.
        let dial = || {
            self.dial(
                &member,
                index,
                purpose,
                if is_only { USUAL_MEMBERS } else { 1 },
            )
        };
        let fetch = member.slot(purpose).connection.get(
            Connection::is_open,
            &self.options.owner.handle,
            dial,
        );
        // Not held while waiting: if the endpoint is removed, the attempt to connect is cancelled.
        drop(member);
        fetch.wait().await.unwrap_or(Err(Fault::Closed))
    }

    /// Opens a connection. A failure marks the endpoint as unhealthy, even if no caller waits any more.
    fn dial(
        self: &Arc<PoolState>,
        member: &PooledEndpoint,
        index: usize,
        purpose: Purpose,
        attempts: usize,
    ) -> impl Future<Output = Result<Connection, Fault>> + use<> {
        let slot = member.slot(purpose);
        let number = slot.dials.fetch_add(1, Ordering::Relaxed);
        let pool = Arc::downgrade(self);
        let dial = self.options.dial.clone();
        let history = slot.history.clone();
        let endpoint = member.endpoint.clone();
        let span = spans::dial(&endpoint);
        let dialling = async move {
            let dialed = staggered(attempts, dial.connect_timeout / 4, || {
                dial.open(&endpoint, purpose, &history)
            })
            .await;
            let pool = Pool(pool.upgrade().ok_or(Fault::Closed)?);
            let checked = async {
                let Dialed { channel, state } = dialed?;
                pool.check_cluster(Connection {
                    channel,
                    state,
                    endpoint,
                    index,
                    purpose,
                    number,
                    member: Arc::default(),
                    failed: Arc::default(),
                })
                .await
            };
            checked
                .await
                .inspect_err(|fault| pool.problem(index, EndpointProblem::of_opening(fault)))
        };
        dialling.instrument(span)
    }

    /// Adds the program's endpoints to those reported by the cluster if all of the latter have failed for long: the
    /// members may have been replaced while the client was disconnected.
    fn add_original_endpoints(&self) {
        let mut members = self.members.lock();
        let mut health = self.health.lock();
        let is_lost = |index| {
            health
                .problem(index)
                .is_some_and(|(_, since)| since.elapsed() >= RETRY_ORIGINALS_AFTER)
        };
        if members.known.keys().copied().all(is_lost) {
            let original = members.original.clone();
            if members.add(original, &mut health) {
                drop((health, members));
                self.recoveries.send_replace(());
            }
        }
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list()
            .entries(self.endpoints().iter().map(|(_, endpoint)| endpoint))
            .finish()
    }
}
