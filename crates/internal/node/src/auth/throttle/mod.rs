//! Limits how fast an address can guess passwords.
//!
//! A password is looked at only during an [`Attempt`]. An attempt counts against its address from its start, and stops
//! counting unless the password was wrong. Clients that know their password are therefore limited only by the time of
//! the checks, and a guesser gains nothing by sending many guesses at once or by not waiting for the answers. Nothing
//! here knows whether a user exists.
//!
//! A wrong password counts only once for its address, since repeating it is no new guess. A repetition still waits for
//! its turn: a quick answer would let a guesser search, at any rate, for the passwords that its neighbours have tried.

mod table;

use std::hash::{BuildHasher as _, DefaultHasher, Hash as _, Hasher as _, RandomState};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use http::{Extensions, HeaderMap, HeaderValue};
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use stentor_proto::EtcdError;
use stentor_transport::ClientId;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tracing::warn;

use self::table::{Limits, Table, Ticket};
use crate::metrics::LoginMetrics;
use crate::node::Local;

/// Metadata key with which a proxy names the address of its client.
const FORWARDED_FOR: &str = "x-forwarded-for";

/// Maximum size of a name and a password together, in bytes. It bounds the memory of waiting logins.
const MAX_LOGIN_BYTES: usize = 1 << 10;

/// Maximum number of characters of a name in the log.
const LOGGED_CHARS: usize = 128;

/// Number of right passwords that are remembered, and of wrong ones. After an election or a restart of the clients,
/// thousands of them may log in again at once.
pub(super) const REMEMBERED: usize = 10_000;

/// The client that tries to log in.
#[derive(Clone, Copy, Debug, Default)]
pub struct LoginClient {
    id: ClientId,
    /// The address for which the client says it acts. Anyone can claim that, so it decides only which login of the
    /// client's own address is next.
    forwarded_for: Option<IpAddr>,
}

impl LoginClient {
    /// Returns the client of a request.
    pub fn of(headers: &HeaderMap, extensions: &Extensions) -> LoginClient {
        let forwarded_for =
            headers.get(FORWARDED_FOR).and_then(|list| list.to_str().ok()?.rsplit(',').next()?.trim().parse().ok());
        LoginClient { id: extensions.get().copied().unwrap_or_default(), forwarded_for }
    }

    /// Names this client in the metadata of a login that is forwarded, in place of what it has claimed itself.
    pub fn add_to(self, headers: &mut HeaderMap) {
        if let Ok(address) = HeaderValue::try_from(self.id.peer().ip().to_string()) {
            headers.insert(FORWARDED_FOR, address);
        }
    }

    /// Returns the attributes that distinguish the logins of one address, most significant first.
    fn labels(self, user: &str) -> table::Labels {
        let mut name = DefaultHasher::new();
        user.hash(&mut name);
        let forwarded_for = self.forwarded_for.map(|ip| match ClientId::new((ip, 0).into(), 0).address() {
            IpAddr::V4(address) => u64::from(address.to_bits()),
            IpAddr::V6(network) => (network.to_bits() >> 64) as u64,
        });
        [forwarded_for, Some(self.id.connection()), Some(name.finish())]
    }
}

/// Decides when logins are checked, and logs and counts their outcomes. Clones share their state.
#[derive(Clone)]
pub struct LoginThrottle {
    table: Arc<Mutex<Table>>,
    metrics: LoginMetrics,
    /// Fingerprints of the logins whose password was wrong.
    wrong: Arc<Cache<u64, ()>>,
    /// Random key of the fingerprints, so that nobody can make a wrong password collide with the right one.
    key: RandomState,
}

impl LoginThrottle {
    /// Creates the throttle of a member, which checks `at_once` passwords at a time.
    pub(crate) fn for_member(at_once: usize, metrics: LoginMetrics) -> LoginThrottle {
        LoginThrottle::new(Limits { at_once, burst: 10, interval: Duration::from_millis(500) }, metrics)
    }

    /// Creates the throttle for the logins that a relay forwards.
    ///
    /// All of them come from one address as far as the source is concerned. A client of the relay gets half of what the
    /// source allows that address, so that a guesser leaves enough for the others.
    pub fn for_relay(local: &Local) -> LoginThrottle {
        let limits = Limits { at_once: 256, burst: 5, interval: Duration::from_secs(1) };
        LoginThrottle::new(limits, local.metrics.logins.clone())
    }

    fn new(limits: Limits, metrics: LoginMetrics) -> LoginThrottle {
        LoginThrottle {
            table: Arc::new(Mutex::new(Table::new(limits))),
            metrics,
            wrong: Arc::new(Cache::new(REMEMBERED)),
            key: RandomState::new(),
        }
    }

    /// Waits until a login may be checked, however long that takes. Cancel safe.
    ///
    /// `version` must change with the user's password, after which a password that was wrong is a new guess.
    ///
    /// # Errors
    /// Returns `AuthFailed` if the login is too large.
    pub fn start<'a>(
        &'a self,
        client: LoginClient,
        name: &'a str,
        password: &'a str,
        version: u64,
    ) -> BoxFuture<'a, Result<Attempt, EtcdError>> {
        Box::pin(async move {
            let user: String = name.chars().take(LOGGED_CHARS).collect();
            if name.len() + password.len() > MAX_LOGIN_BYTES {
                self.report_failure(client, &user);
                return Err(EtcdError::AuthFailed);
            }
            let address = client.id.address();
            let fingerprint = self.key.hash_one((address, name, password, version));
            let (start, mut started) = oneshot::channel();
            let ticket = self.table.lock().arrive(address, client.labels(&user), start, Instant::now());
            let attempt =
                Attempt { throttle: self.clone(), ticket, client, user, fingerprint, outcome: Outcome::Unchecked };
            loop {
                let next = self.table.lock().recheck(address, Instant::now());
                if timeout_at(next, &mut started).await.is_ok() {
                    return Ok(attempt);
                }
            }
        })
    }

    fn report_failure(&self, client: LoginClient, user: &str) {
        self.metrics.failed.inc();
        warn!(user, remote = %client.id.peer(), forwarded_for = client.forwarded_for.map(display), "login failed");
    }
}

/// Outcome of an [`Attempt`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The client has learned nothing about the password.
    Unchecked,
    /// The user is unknown, or the password is wrong.
    Failed,
    /// The password is right.
    Succeeded,
}

/// Permission to check one password. The outcome takes effect when this is dropped.
pub struct Attempt {
    throttle: LoginThrottle,
    ticket: Ticket,
    client: LoginClient,
    user: String,
    fingerprint: u64,
    outcome: Outcome,
}

impl Attempt {
    /// Sets the outcome, which is [`Outcome::Unchecked`] at first.
    pub fn set_outcome(&mut self, outcome: Outcome) {
        self.outcome = outcome;
    }

    /// Returns whether the same login from the same address was [rejected](Attempt::reject) before.
    pub(super) fn is_repeated(&self) -> bool {
        self.throttle.wrong.get(&self.fingerprint).is_some()
    }

    /// Ends the attempt, and remembers that its password is certainly wrong.
    pub fn reject(mut self) {
        let wrong = self.throttle.wrong.clone();
        let fingerprint = self.fingerprint;
        self.outcome = Outcome::Failed;
        // The first failure must be counted before it looks like a repetition.
        drop(self);
        wrong.insert(fingerprint, ());
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        let LoginThrottle { table, metrics, .. } = &self.throttle;
        let counted =
            if self.outcome == Outcome::Failed && self.is_repeated() { Outcome::Unchecked } else { self.outcome };
        let has_started = table.lock().leave(&self.ticket, counted, Instant::now());
        match self.outcome {
            Outcome::Unchecked if has_started => {}
            Outcome::Unchecked => drop(metrics.throttled.inc()),
            Outcome::Failed => self.throttle.report_failure(self.client, &self.user),
            Outcome::Succeeded => drop(metrics.succeeded.inc()),
        }
    }
}
