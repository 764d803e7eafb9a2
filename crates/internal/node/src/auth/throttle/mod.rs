//! Limits how fast an address can guess passwords.
//!
//! A password is checked only during an [`Attempt`]. An attempt counts against its address from its start, and stops
//! counting unless the password was wrong. Clients that know their password are therefore limited only by the time of
//! the checks, and a guesser gains nothing by sending many guesses at once or by not waiting for the responses. Nothing
//! here knows whether a user exists.
//!
//! A wrong password counts only once for its address, since repeating it is no new guess. A repetition still waits for
//! its turn: a quick response would let a guesser find out, unthrottled, which passwords others at its address have
//! tried.

mod allowance;

use std::convert::Infallible;
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::{Extensions, HeaderMap, HeaderValue};
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use stentor_proto::EtcdError;
use stentor_transport::{ClientId, FairSemaphore, Permits};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tracing::warn;

use self::allowance::{Allowance, Limits, Rank};
use crate::local::LocalState;
use crate::metrics::LoginMetrics;

/// Metadata key with which a proxy names the address of its client.
const FORWARDED_FOR: &str = "x-forwarded-for";

/// Maximum size of a name and a password together, in bytes. It bounds the memory of waiting logins.
const MAX_LOGIN_BYTES: usize = 1 << 10;

/// Maximum number of characters of a name in the log.
const LOGGED_CHARS: usize = 128;

/// Capacity of the caches of right and of wrong passwords. After an election or a restart of the clients,
/// thousands of them may log in again at once.
pub(super) const REMEMBERED: usize = 10_000;

/// Capacity of the caches of addresses and of labels. An attacker needs this many addresses to evict its own record.
const MAX_ADDRESSES: usize = 50_000;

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
        let forwarded_for = headers
            .get(FORWARDED_FOR)
            .and_then(|list| list.to_str().ok()?.rsplit(',').next()?.trim().parse().ok());
        LoginClient {
            id: extensions.get().copied().unwrap_or_default(),
            forwarded_for,
        }
    }

    /// Names this client in the metadata of a login that is forwarded, in place of what it has claimed itself.
    pub fn add_to(self, headers: &mut HeaderMap) {
        if let Ok(address) = HeaderValue::try_from(self.id.peer().ip().to_string()) {
            headers.insert(FORWARDED_FOR, address);
        }
    }
}

/// Hashes of what distinguishes the logins of an address: the client of a proxy, the connection and the user.
type Labels = [Option<u64>; 3];

/// Decides when logins are checked, and logs and counts their outcomes.
pub struct LoginThrottle {
    limits: Limits,
    allowances: Cache<IpAddr, Arc<Mutex<Allowance>>>,
    /// Limits the running checks of all addresses.
    checks: FairSemaphore,
    /// Number of logins with a label that have arrived and not succeeded. It affects only the order of logins, so an
    /// update may get lost.
    unsuccessful: Cache<u64, u32>,
    /// Fingerprints of the logins whose password was wrong.
    wrong: Cache<u64, ()>,
    /// Random key of the hashes, so that nobody can make a wrong password collide with the right one.
    key: RandomState,
    metrics: LoginMetrics,
}

impl LoginThrottle {
    /// Creates the throttle of a member, which checks `at_once` passwords at a time.
    pub(crate) fn for_member(at_once: usize, metrics: LoginMetrics) -> Arc<Self> {
        Self::new(
            at_once,
            Limits {
                burst: 10,
                interval: Duration::from_millis(500),
            },
            metrics,
        )
    }

    /// Creates the throttle for the logins that a relay forwards.
    ///
    /// All of them come from one address as far as the source is concerned. A client of the relay gets half of what the
    /// source allows that address, so that a guesser leaves enough for the others.
    pub fn for_relay(local: &LocalState) -> Arc<Self> {
        Self::new(
            256,
            Limits {
                burst: 5,
                interval: Duration::from_secs(1),
            },
            local.metrics.logins.clone(),
        )
    }

    fn new(at_once: usize, limits: Limits, metrics: LoginMetrics) -> Arc<Self> {
        Arc::new(LoginThrottle {
            limits,
            allowances: Cache::new(MAX_ADDRESSES),
            checks: FairSemaphore::new(at_once),
            unsuccessful: Cache::new(MAX_ADDRESSES),
            wrong: Cache::new(REMEMBERED),
            key: RandomState::new(),
            metrics,
        })
    }

    /// Waits until a login may be checked, however long that takes. Cancel safe.
    ///
    /// `version` must change with the user's password, after which a password that was wrong is a new guess.
    ///
    /// # Errors
    /// Returns `AuthFailed` if the login is too large.
    pub async fn start(
        self: &Arc<Self>,
        client: LoginClient,
        name: &str,
        password: &str,
        version: u64,
    ) -> Result<Attempt, EtcdError> {
        let user: String = name.chars().take(LOGGED_CHARS).collect();
        if name.len() + password.len() > MAX_LOGIN_BYTES {
            self.report_failure(client, &user);
            return Err(EtcdError::AuthFailed);
        }
        let address = client.id.address();
        let labels = [
            client.forwarded_for.map(|ip| {
                self.key
                    .hash_one((address, ClientId::new((ip, 0).into(), 0).address()))
            }),
            Some(self.key.hash_one(client.id)),
            Some(self.key.hash_one((address, name))),
        ];
        let new = || {
            Ok::<_, Infallible>(Arc::new(Mutex::new(Allowance::new(
                self.limits,
                Instant::now(),
            ))))
        };
        let Ok(allowance) = self.allowances.get_or_insert_with(&address, new);
        let (start, mut started) = oneshot::channel();
        let rank = allowance.lock().arrive(self.count(labels, 1), start);
        let mut attempt = Attempt {
            throttle: self.clone(),
            allowance,
            rank,
            labels,
            check: None,
            client,
            user,
            fingerprint: self.key.hash_one((address, name, password, version)),
            outcome: Outcome::Unchecked,
        };
        let advance = || attempt.allowance.lock().advance(Instant::now());
        while timeout_at(advance(), &mut started).await.is_err() {}
        // Weight the check by the address's last outcome, so that guessers at many addresses don't delay other clients.
        let cost = match attempt.allowance.lock().last {
            Outcome::Succeeded => 1,
            Outcome::Unchecked => 16,
            Outcome::Failed => 256,
        };
        attempt.check = Some(self.checks.acquire(1, cost).await);
        Ok(attempt)
    }

    /// Adds to the unsuccessful logins of each label, and returns their numbers before.
    fn count(&self, labels: Labels, more: i32) -> [u32; 3] {
        labels.map(|label| {
            let Some(label) = label else { return 0 };
            let before = self.unsuccessful.get(&label).unwrap_or(0);
            self.unsuccessful
                .insert(label, before.saturating_add_signed(more));
            before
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
    throttle: Arc<LoginThrottle>,
    allowance: Arc<Mutex<Allowance>>,
    rank: Rank,
    labels: Labels,
    /// `None` while the login waits.
    check: Option<Permits>,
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
        let throttle = self.throttle.clone();
        let fingerprint = self.fingerprint;
        // Record the fingerprint after `drop` has counted this attempt, or it would pass as a repetition. Keep the
        // permit until then, so that the next check sees the fingerprint.
        let _check = self.check.take();
        self.outcome = Outcome::Failed;
        drop(self);
        throttle.wrong.insert(fingerprint, ());
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        let metrics = &self.throttle.metrics;
        let counted = if self.outcome == Outcome::Failed && self.is_repeated() {
            Outcome::Unchecked
        } else {
            self.outcome
        };
        self.allowance
            .lock()
            .leave(self.rank, counted, Instant::now());
        match self.outcome {
            Outcome::Unchecked if self.check.is_some() => {}
            Outcome::Unchecked => drop(metrics.throttled.inc()),
            Outcome::Failed => self.throttle.report_failure(self.client, &self.user),
            Outcome::Succeeded => {
                metrics.succeeded.inc();
                self.throttle.count(self.labels, -1);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::stream::{FuturesUnordered, StreamExt as _};
    use stentor_transport::WorkAccount;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn guessers_at_many_addresses_do_not_hold_up_the_others() {
        let throttle = LoginThrottle::for_member(1, LoginMetrics::default());
        let start = |host: u8| {
            let id = ClientId::new(([10, 0, 0, host], 1).into(), host.into());
            WorkAccount::scope(
                id,
                throttle.start(
                    LoginClient {
                        id,
                        forwarded_for: None,
                    },
                    "root",
                    "",
                    0,
                ),
            )
        };
        start(0).await.unwrap().set_outcome(Outcome::Succeeded);
        for host in 1..100 {
            start(host).await.unwrap().set_outcome(Outcome::Failed);
        }
        // Half of the guessers are new.
        let mut logins: FuturesUnordered<_> = (1..200).chain([0]).map(start).collect();
        let running = logins.next().await;
        assert!(
            timeout_at(Instant::now() + Duration::from_millis(1), logins.next())
                .await
                .is_err()
        );
        drop(running);
        assert_eq!(
            logins.next().await.unwrap().unwrap().client.id.connection(),
            0
        );
    }
}
