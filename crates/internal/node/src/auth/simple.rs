//! Random tokens, which every member keeps in memory.
//!
//! A token has 16 random letters, a hyphen and the index of a log entry. A member that has not applied this entry yet
//! may not know the token yet.
//!
//! Logins of a user at the same time share one token and one entry. Otherwise, the reconnects of thousands of clients
//! would fill the log and delay writes.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::RwLock;
use quick_cache::sync::Cache;
use stentor_proto::storagepb::Login;
use stentor_state::auth::UserIdentity;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use crate::error::ProposeError;

/// Number of random letters in a token: 91 bits.
const LETTERS: usize = 16;

/// Deliberately not etcd's dot, so that etcd refuses our tokens at once after a move back. It would otherwise wait until
/// its new log reaches their index, and their clients would time out instead of logging in again.
const SEPARATOR: char = '-';

const ALPHABET: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";

/// Number of tokens below which expired ones are not removed.
const MIN_SWEEP: usize = 1_000;

/// Maximum number of tokens. Beyond it, the half that was unused for longest expires early, and its clients log in again.
const MAX_TOKENS: usize = 500_000;

/// Maximum number of users for which simultaneous logins are shared.
const MAX_SHARED: usize = 1_000;

/// The tokens that this member knows.
#[derive(Debug)]
pub(crate) struct SimpleTokens {
    ttl: Duration,
    start: Instant,
    tokens: RwLock<TokenTable>,
    /// The last login of each user on this member, with the circumstances in which it began.
    logins: Cache<String, (LoginEpoch, SharedLogin)>,
}

/// Logins of a user share an entry only if their epochs are equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LoginEpoch {
    /// The revision of the accounts against which the password was verified.
    pub(crate) auth_revision: u64,
    /// The proposer's count of strandings, so that no login waits for an entry that was sent to an earlier leader.
    pub(crate) strandings: u64,
}

/// A login in progress. It contains the complete token when the login was applied.
pub(crate) type SharedLogin = Arc<OnceCell<Result<String, ProposeError>>>;

#[derive(Debug, Default)]
struct TokenTable {
    by_letters: HashMap<String, Token>,
    /// Number of tokens at which expired ones are removed.
    sweep_at: usize,
}

impl TokenTable {
    /// Removes all but the `count` tokens that were used last. There must be more than that.
    fn keep_recently_used(&mut self, count: usize) {
        let mut all: Vec<_> = self.by_letters.drain().collect();
        all.select_nth_unstable_by_key(count, |(_, token)| {
            Reverse(token.last_used_ms.load(Ordering::Relaxed))
        });
        self.by_letters.extend(all.into_iter().take(count));
        self.sweep_at = 2 * count;
    }
}

#[derive(Debug)]
struct Token {
    identity: UserIdentity,
    /// Time of the last use, in milliseconds since the table was created.
    last_used_ms: AtomicU64,
}

impl SimpleTokens {
    /// Creates an empty table. Tokens expire if they are not used for `ttl`.
    pub(crate) fn new(ttl: Duration) -> SimpleTokens {
        SimpleTokens {
            ttl,
            start: Instant::now(),
            tokens: RwLock::default(),
            logins: Cache::new(MAX_SHARED),
        }
    }

    /// Returns the login in progress of a user if it began in the same `epoch`, or starts one.
    pub(crate) fn login(&self, user: &str, epoch: LoginEpoch) -> SharedLogin {
        if let Some((begun_in, login)) = self.logins.get(user)
            && begun_in == epoch
            && !login.initialized()
        {
            return login;
        }

        let login = SharedLogin::default();
        self.logins.insert(user.to_owned(), (epoch, login.clone()));
        login
    }

    fn now_ms(&self) -> u64 {
        self.start.elapsed().as_millis() as u64
    }

    fn is_live(&self, token: &Token, now_ms: u64) -> bool {
        let unused_ms = now_ms.saturating_sub(token.last_used_ms.load(Ordering::Relaxed));
        u128::from(unused_ms) < self.ttl.as_millis()
    }

    /// Adds the token of a login.
    pub(crate) fn insert(&self, login: &Login) {
        let now_ms = self.now_ms();
        let token = Token {
            identity: login.into(),
            last_used_ms: AtomicU64::new(now_ms),
        };

        let mut tokens = self.tokens.write();
        tokens.by_letters.insert(login.token.clone(), token);

        // Sweeping only when the table has doubled keeps the cost per login constant.
        if tokens.by_letters.len() > tokens.sweep_at {
            tokens
                .by_letters
                .retain(|_, token| self.is_live(token, now_ms));
            tokens.sweep_at = MIN_SWEEP.max(2 * tokens.by_letters.len());
        }
        if tokens.by_letters.len() > MAX_TOKENS {
            tokens.keep_recently_used(MAX_TOKENS / 2);
        }
    }

    /// Returns the identity of a token that has not expired, and extends the life of the token.
    pub(crate) fn get(&self, token: &str) -> Option<UserIdentity> {
        let (letters, _) = token.split_once(SEPARATOR)?;
        let now_ms = self.now_ms();

        let tokens = self.tokens.read();
        let token = tokens.by_letters.get(letters)?;
        if !self.is_live(token, now_ms) {
            return None;
        }

        token.last_used_ms.fetch_max(now_ms, Ordering::Relaxed);
        Some(token.identity.clone())
    }
}

/// Returns the random part of a new token.
pub(crate) fn random(random: &dyn Fn() -> u64) -> String {
    // The remainder of a 64-bit number is uniform for all practical purposes.
    (0..LETTERS)
        .map(|_| char::from(ALPHABET[(random() % ALPHABET.len() as u64) as usize]))
        .collect()
}

/// Returns a complete token. `index` is that of an entry at or after the login.
pub(crate) fn with_index(letters: &str, index: u64) -> String {
    format!("{letters}{SEPARATOR}{index}")
}

/// Returns the index in a token.
pub(crate) fn index_of(token: &str) -> Option<u64> {
    let (letters, index) = token.split_once(SEPARATOR)?;
    if letters.len() == LETTERS {
        index.parse().ok()
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn login(token: &str) -> Login {
        Login {
            user: "alice".to_owned(),
            auth_revision: 7,
            token: token.to_owned(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn tokens_expire_when_they_are_not_used() {
        let tokens = SimpleTokens::new(Duration::from_secs(300));
        tokens.insert(&login("abc"));
        for _ in 0..3 {
            tokio::time::advance(Duration::from_secs(299)).await;
            assert_eq!(
                tokens.get("abc-12"),
                Some(UserIdentity {
                    name: "alice".into(),
                    issued_at: Some(7),
                    expires_unix_ms: None
                })
            );
        }
        tokio::time::advance(Duration::from_secs(300)).await;
        assert_eq!(tokens.get("abc-12"), None);
        assert_eq!((tokens.get("abc"), tokens.get("xyz-12")), (None, None));
    }

    #[tokio::test(start_paused = true)]
    async fn expired_tokens_take_no_memory() {
        let tokens = SimpleTokens::new(Duration::from_secs(300));
        for n in 0..100 * MIN_SWEEP {
            tokens.insert(&login(&n.to_string()));
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert!(tokens.tokens.read().by_letters.len() <= MIN_SWEEP + 1);
    }

    #[tokio::test(start_paused = true)]
    async fn beyond_the_limit_the_tokens_that_were_unused_for_longest_expire() {
        let tokens = SimpleTokens::new(Duration::from_secs(300));
        for n in 0..MAX_TOKENS {
            tokens.insert(&login(&n.to_string()));
        }
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(tokens.get("7-1").is_some());

        tokens.insert(&login("new"));
        assert_eq!(tokens.tokens.read().by_letters.len(), MAX_TOKENS / 2);
        assert!(tokens.get("7-1").is_some() && tokens.get("new-1").is_some());
    }

    #[tokio::test]
    async fn only_logins_in_progress_with_the_same_revision_are_shared() {
        let tokens = SimpleTokens::new(Duration::from_secs(300));
        let epoch = |auth_revision| LoginEpoch {
            auth_revision,
            strandings: 0,
        };
        let first = tokens.login("alice", epoch(7));
        assert!(Arc::ptr_eq(&first, &tokens.login("alice", epoch(7))));
        assert!(!Arc::ptr_eq(&first, &tokens.login("bob", epoch(7))));
        first.set(Ok("token".to_owned())).unwrap();
        let second = tokens.login("alice", epoch(7));
        assert!(!second.initialized());
        // The password may have changed since the second login began.
        assert!(!Arc::ptr_eq(&second, &tokens.login("alice", epoch(8))));
    }

    #[test]
    fn tokens_are_random_letters_and_an_index() {
        let token = with_index(&random(&rand::random), 42);
        assert_eq!((token.len(), index_of(&token)), (LETTERS + 3, Some(42)));
        assert_eq!(
            (
                index_of("abc-1"),
                index_of("Bearer"),
                index_of("abcdefghijklmnop-x")
            ),
            (None, None, None)
        );
    }
}
