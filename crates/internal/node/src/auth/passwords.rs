//! Verifies and hashes passwords. bcrypt is slow on purpose, so it runs on blocking threads.

use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bcrypt::HashParts;
use quick_cache::sync::Cache;
use sha2::{Digest, Sha256};
use stentor_proto::EtcdError;
use stentor_state::{Auth, auth::User};

use super::throttle::{LoginClient, LoginOutcome, LoginThrottle, PASSWORD_CACHE_SIZE};
use crate::admission::FairThreads;
use crate::environment::{Environment, Workers};
use crate::metrics::LoginMetrics;

/// Number of bytes of a password that bcrypt uses.
pub const MAX_PASSWORD_BYTES: usize = 72;

/// Lowest cost that bcrypt supports.
const MIN_COST: u32 = 4;

/// Highest cost of a hash that a client has computed, unless the member's own is higher. Anyone can make the member
/// verify it, and each step doubles the time.
const MAX_GIVEN_COST: u32 = 14;
const _: () = assert!(MIN_COST <= MAX_GIVEN_COST);

/// Verifies and hashes passwords.
pub(crate) struct Passwords {
    cost: u32,
    workers: Workers,
    random: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// Limits the passwords that are verified.
    throttle: Arc<LoginThrottle>,
    /// Limits the new passwords that are hashed at a time.
    threads: FairThreads,
    /// Random key of the digests in `verified`.
    key: [u8; 32],
    /// Digests of passwords that have been verified.
    verified: Arc<Cache<[u8; 32], ()>>,
    /// Hash that no password matches. It is verified for unknown users, so that the duration of a login doesn't
    /// reveal whether a user exists.
    dummy_hash: String,
}

impl Passwords {
    /// `cost` is bcrypt's, from 4 to 31.
    pub(crate) fn new(cost: u32, environment: &Environment, metrics: LoginMetrics) -> Passwords {
        // Leave half of the CPUs for requests.
        let threads = std::thread::available_parallelism().map_or(1, |n| n.get().div_ceil(2));
        Passwords {
            cost,
            workers: environment.workers,
            random: environment.random.clone(),
            throttle: LoginThrottle::for_member(threads, metrics),
            threads: FairThreads::new(threads),
            key: random_bytes(&*environment.random),
            verified: Arc::new(Cache::new(PASSWORD_CACHE_SIZE)),
            dummy_hash: format!("$2b${cost:02}${}", ".".repeat(53)),
        }
    }

    /// Verifies the password of a user.
    ///
    /// # Errors
    /// Returns `AuthFailed` for an unknown user and a wrong password, and the errors of [`LoginThrottle::start`].
    pub(crate) async fn verify(
        &self,
        auth: &Auth,
        client: LoginClient,
        name: &str,
        password: &str,
    ) -> Result<(), EtcdError> {
        let user = auth.user(name);
        let revision = user.map_or(0, User::credentials_revision);

        // Throttle even passwords that are in the cache, since a quick response would reveal that a guess is
        // right.
        let mut attempt = self
            .throttle
            .start(client, name, password, revision)
            .await?;

        let digest = self.digest(name, password, revision);
        if self.verified.get(&digest).is_some() {
            attempt.set_outcome(LoginOutcome::Succeeded);
            return Ok(());
        }

        // The attempt counts as failed until bcrypt succeeds. A password that was already rejected needs no
        // second check.
        attempt.set_outcome(LoginOutcome::Failed);
        if attempt.is_repeated() {
            return Err(EtcdError::AuthFailed);
        }

        let hash = self.hash_to_verify(user).to_owned();
        let password = password.to_owned();
        let verified = self.verified.clone();
        // The blocking call owns the attempt, so a guess costs a whole check even if its client disconnects.
        let checked = self.workers.blocking(move || {
            if !bcrypt::verify(password, &hash).unwrap_or(false) {
                attempt.reject();
                return Err(EtcdError::AuthFailed);
            }
            verified.insert(digest, ());
            attempt.set_outcome(LoginOutcome::Succeeded);
            Ok(())
        });

        checked.await.map_err(|_| EtcdError::Stopped)?
    }

    /// Returns whether a user has this password. Nothing is throttled, so the password must not come from a client.
    pub(crate) async fn matches(&self, user: &User, password: String) -> Result<bool, EtcdError> {
        let hash = self.hash_to_verify(Some(user)).to_owned();
        let checking = self.threads.run(self.workers, move || {
            bcrypt::verify(password, &hash).unwrap_or(false)
        });
        checking.await
    }

    /// Returns the bcrypt hash of a user's password. Without a valid one, returns a hash that no password matches.
    fn hash_to_verify<'a>(&'a self, user: Option<&'a User>) -> &'a str {
        if let Some(hash) = user.and_then(User::password_hash)
            && let Ok(hash) = std::str::from_utf8(hash)
            && cost_of(hash).is_some()
        {
            return hash;
        }
        &self.dummy_hash
    }

    /// Returns the hash to store for a new password, which is given as plain text or as a bcrypt hash in base64.
    /// Without either, the hash is empty, and no password matches it.
    ///
    /// # Errors
    /// Returns `InvalidAuthMgmt` if the password is too long for bcrypt or the hash can't be used, and the errors of a
    /// waiting call.
    pub(crate) async fn hash(&self, password: String, hashed: &str) -> Result<String, EtcdError> {
        if !password.is_empty() {
            self.compute_hash(password).await
        } else if !hashed.is_empty() {
            self.check_given_hash(hashed)
        } else {
            Ok(String::new())
        }
    }

    async fn compute_hash(&self, password: String) -> Result<String, EtcdError> {
        if password.len() > MAX_PASSWORD_BYTES {
            return Err(refuse("it is longer than 72 bytes"));
        }

        let cost = self.cost;
        let salt = random_bytes(&*self.random);
        let hashing = self.threads.run(self.workers, move || {
            bcrypt::hash_with_salt(password, cost, salt)
        });

        match hashing.await? {
            Ok(hash) => Ok(hash.to_string()),
            Err(error) => Err(refuse(&error.to_string())),
        }
    }

    /// Decodes a hash that a client has computed, and checks its cost.
    fn check_given_hash(&self, base64: &str) -> Result<String, EtcdError> {
        // Input that can't be decoded becomes the empty string, which is refused below.
        let bytes = BASE64_STANDARD.decode(base64).unwrap_or_default();
        let hash = String::from_utf8(bytes).unwrap_or_default();

        match cost_of(&hash) {
            Some(cost) if cost <= MAX_GIVEN_COST.max(self.cost) => Ok(hash),
            Some(_) => Err(refuse("the cost of hashedPassword is too high")),
            None => Err(refuse("hashedPassword is not a bcrypt hash in base64")),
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

/// Logs why a new password is refused, since the error for the client names no reason.
fn refuse(reason: &str) -> EtcdError {
    tracing::info!(reason, "refused a new password");
    EtcdError::InvalidAuthMgmt
}

/// Returns the cost of a bcrypt hash, or `None` if it isn't one.
fn cost_of(hash: &str) -> Option<u32> {
    let cost = hash.parse::<HashParts>().ok()?.get_cost();
    (cost >= MIN_COST).then_some(cost)
}

fn random_bytes<const N: usize>(random: &dyn Fn() -> u64) -> [u8; N] {
    let mut bytes = [0; N];
    for chunk in bytes.chunks_mut(8) {
        chunk.copy_from_slice(&random().to_ne_bytes()[..chunk.len()]);
    }
    bytes
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn passwords(metrics: LoginMetrics) -> Passwords {
        Passwords::new(4, &Environment::system(), metrics)
    }

    /// Otherwise, the time of a login would reveal which users exist.
    #[tokio::test]
    async fn passwords_of_unknown_users_are_hashed_too() {
        let passwords = passwords(LoginMetrics::default());
        assert!(!bcrypt::verify("secret", &passwords.dummy_hash).unwrap());
        let verified = passwords
            .verify(&Auth::default(), LoginClient::default(), "nobody", "secret")
            .await;
        assert_eq!(verified, Err(EtcdError::AuthFailed));
    }

    #[test]
    fn an_abandoned_guess_is_counted() {
        let metrics = LoginMetrics::default();
        let passwords = passwords(metrics.clone());
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .unwrap();
        runtime.block_on(async {
            passwords
                .verify(&Auth::default(), LoginClient::default(), "nobody", "secret")
                .now_or_never();
        });
        // Waits for the blocking threads.
        drop(runtime);
        assert_eq!(metrics.failed.get(), 1);
    }

    #[tokio::test]
    async fn hashes_match_their_password_only() {
        let passwords = passwords(LoginMetrics::default());
        let hash = passwords.hash("secret".to_owned(), "").await.unwrap();
        assert!(
            bcrypt::verify("secret", &hash).unwrap() && !bcrypt::verify("Secret", &hash).unwrap()
        );
        passwords.hash("x".repeat(72), "").await.unwrap();
        assert_eq!(
            passwords.hash("x".repeat(73), "").await,
            Err(EtcdError::InvalidAuthMgmt)
        );
    }

    #[tokio::test]
    async fn given_hashes_need_a_reasonable_cost() {
        let passwords = passwords(LoginMetrics::default());
        for (cost, is_accepted) in [(3, false), (4, true), (14, true), (15, false)] {
            let hash = format!("$2a${cost:02}${}", ".".repeat(53));
            let stored = passwords
                .hash(String::new(), &BASE64_STANDARD.encode(&hash))
                .await;
            assert_eq!(stored.ok(), is_accepted.then_some(hash));
        }
    }
}
