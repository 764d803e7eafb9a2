//! Verifies passwords. bcrypt is slow on purpose, so this runs beside the threads that serve requests.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quick_cache::sync::Cache;
use sha2::{Digest, Sha256};
use stentor_proto::EtcdError;
use stentor_state::{Auth, auth::User};
use tokio::sync::OnceCell;
use tokio::time::sleep;

use crate::environment::{Environment, Workers};
use crate::semaphore::FairSemaphore;

/// Number of successful logins that are remembered. After an election or a restart of the clients, thousands of them
/// may log in again at once.
const REMEMBERED: usize = 10_000;

/// Number of failures in a row after which further attempts are delayed.
const FREE_FAILURES: u32 = 5;

/// Delay of the first attempt after that. It doubles with each failure.
const FIRST_DELAY: Duration = Duration::from_millis(100);

const MAX_DELAY: Duration = Duration::from_secs(5);

/// Verifies and hashes passwords.
pub(crate) struct Passwords {
    cost: u32,
    workers: Workers,
    random: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// Limits concurrent bcrypt calls.
    semaphore: FairSemaphore,
    /// Random key of the digests in `verified`.
    key: [u8; 32],
    /// Passwords that were verified or are being verified, by digest. Clients with the same password wait for the same
    /// result.
    attempts: Cache<[u8; 32], Arc<OnceCell<bool>>>,
    /// Failures since the last successful login, by user.
    failures: Mutex<HashMap<String, u32>>,
    /// Hash without a matching password. It is verified for unknown users, so that the duration of a login doesn't
    /// reveal whether a user exists.
    unmatched: String,
}

impl Passwords {
    /// `cost` is bcrypt's, from 4 to 31.
    pub(crate) fn new(cost: u32, environment: &Environment, time_limit: Duration) -> Passwords {
        // Half of the processors remain for requests.
        let threads = std::thread::available_parallelism().map_or(1, |n| n.get().div_ceil(2));
        Passwords {
            cost,
            workers: environment.workers,
            random: environment.random.clone(),
            semaphore: FairSemaphore::new(threads, time_limit),
            key: random_bytes(&*environment.random),
            attempts: Cache::new(REMEMBERED),
            failures: Mutex::default(),
            unmatched: format!("$2b${cost:02}${}", ".".repeat(53)),
        }
    }

    /// Verifies the password of a user.
    ///
    /// # Errors
    /// Returns `AuthFailed` for an unknown user and a wrong password, `RequestTooManyRequests` if too many logins are
    /// waiting, and `Timeout` if this one has waited for too long.
    pub(crate) async fn verify(&self, auth: &Auth, name: &str, password: &str) -> Result<(), EtcdError> {
        let user = auth.user(name);
        let digest = self.digest(name, password, user.map_or(0, User::credentials_revision));
        let hash = user.and_then(User::password_hash).and_then(|hash| std::str::from_utf8(hash).ok());
        let hash = hash.unwrap_or(&self.unmatched);
        // Boxed, since thousands of clients may wait for the same result.
        let verify = || {
            Box::pin(async {
                sleep(self.delay(name)).await;
                let (hash, given) = (hash.to_owned(), password.to_owned());
                let matches =
                    self.semaphore.run(self.workers, move || bcrypt::verify(given, &hash).unwrap_or(false)).await?;
                if matches {
                    self.failures.lock().remove(name);
                } else if user.is_some() {
                    *self.failures.lock().entry(name.to_owned()).or_default() += 1;
                }
                Ok::<_, EtcdError>(matches)
            })
        };
        let attempt = self.attempts.get_or_insert_with(&digest, || Ok::<_, Infallible>(Arc::default()));
        let attempt = attempt.unwrap_or_else(|never| match never {});
        if *attempt.get_or_try_init(verify).await? {
            return Ok(());
        }
        self.attempts.remove(&digest);
        Err(EtcdError::AuthFailed)
    }

    /// Hashes a new password.
    ///
    /// # Errors
    /// Returns `InvalidAuthMgmt` for a password that is too long for bcrypt, and the errors of a waiting call.
    pub(crate) async fn hash(&self, password: String) -> Result<String, EtcdError> {
        let (cost, salt) = (self.cost, random_bytes(&*self.random));
        let hash = move || bcrypt::non_truncating_hash_with_salt(password, cost, salt);
        self.semaphore.run(self.workers, hash).await?.map(|hash| hash.to_string()).map_err(|error| {
            tracing::info!(%error, "can't hash a password");
            EtcdError::InvalidAuthMgmt
        })
    }

    /// Returns the time by which the next attempt is delayed.
    fn delay(&self, name: &str) -> Duration {
        let failures = self.failures.lock().get(name).copied().unwrap_or(0);
        match failures.checked_sub(FREE_FAILURES) {
            Some(more) => FIRST_DELAY.saturating_mul(1 << more.min(10)).min(MAX_DELAY),
            None => Duration::ZERO,
        }
    }

    /// Returns a keyed digest of a password. It changes with the password's revision.
    fn digest(&self, name: &str, password: &str, revision: u64) -> [u8; 32] {
        let mut digest = Sha256::new();
        digest.update(self.key);
        digest.update(revision.to_be_bytes());
        digest.update((name.len() as u64).to_be_bytes());
        digest.update(name);
        digest.update(password);
        digest.finalize().into()
    }
}

fn random_bytes<const N: usize>(random: &dyn Fn() -> u64) -> [u8; N] {
    let mut bytes = [0; N];
    bytes.chunks_mut(8).for_each(|chunk| chunk.copy_from_slice(&random().to_ne_bytes()[..chunk.len()]));
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise, the time of a login would reveal which users exist.
    #[tokio::test]
    async fn passwords_of_unknown_users_are_hashed_too() {
        let passwords = Passwords::new(4, &Environment::system(), Duration::from_secs(10));
        assert!(!bcrypt::verify("secret", &passwords.unmatched).unwrap());
        assert_eq!(passwords.verify(&Auth::default(), "nobody", "secret").await, Err(EtcdError::AuthFailed));
    }

    #[tokio::test]
    async fn hashes_match_their_password_only() {
        let passwords = Passwords::new(4, &Environment::system(), Duration::from_secs(10));
        let hash = passwords.hash("secret".to_owned()).await.unwrap();
        assert!(bcrypt::verify("secret", &hash).unwrap() && !bcrypt::verify("Secret", &hash).unwrap());
        assert_eq!(passwords.hash("long".repeat(20)).await, Err(EtcdError::InvalidAuthMgmt));
    }
}
