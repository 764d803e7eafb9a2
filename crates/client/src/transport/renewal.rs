//! Decides when to replace a token that no server has refused yet.

use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use tokio::time::Instant;

/// Time for which a server probably accepts a token. It may refuse the token earlier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expiry {
    Unknown,
    /// A JWT says when it expires.
    Until {
        renew_at: Instant,
        expires_at: Instant,
    },
    /// A token stored by the server expires some time after its last use.
    Unused(Duration),
}

/// Urgency of replacing a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Renewal {
    NotYet,
    /// The token can be used until the new one has arrived.
    Soon,
    /// The server will probably refuse it.
    Now,
}

/// Default of etcd's and Stentor's flag `--auth-token-ttl`.
const UNUSED_TTL: Duration = Duration::from_secs(300);

impl Expiry {
    /// Returns the expiry of a token that a server has just issued.
    pub(super) fn of_issued(token: &str) -> Expiry {
        match Expiry::of_jwt(token, SystemTime::now()) {
            Expiry::Unknown => Expiry::Unused(UNUSED_TTL),
            known => known,
        }
    }

    /// Returns the expiry of a JWT. Returns `Unknown` for other tokens, and for a JWT that has already expired, since
    /// the clocks of client and server probably differ then.
    pub(super) fn of_jwt(token: &str, now: SystemTime) -> Expiry {
        let left = exp_claim(token).and_then(|expiry| expiry.duration_since(now).ok());
        let expires_at = left.and_then(|left| Instant::now().checked_add(left));
        match (left, expires_at) {
            // Leave a fifth of the time for the renewal.
            (Some(left), Some(expires_at)) => Expiry::Until {
                renew_at: expires_at - left / 5,
                expires_at,
            },
            _ => Expiry::Unknown,
        }
    }

    fn renewal(self, now: Instant, last_use: Instant) -> Renewal {
        match self {
            Expiry::Until { expires_at, .. } if now >= expires_at => Renewal::Now,
            Expiry::Until { renew_at, .. } if now >= renew_at => Renewal::Soon,
            Expiry::Unused(ttl) if now >= last_use + ttl => Renewal::Now,
            _ => Renewal::NotYet,
        }
    }
}

/// Returns the time in the claim `exp` of a JWT. The client does not verify the token, since only its server relies on
/// it.
fn exp_claim(token: &str) -> Option<SystemTime> {
    let (_, claims) = token.rsplit_once('.')?.0.split_once('.')?;
    let claims = String::from_utf8(URL_SAFE_NO_PAD.decode(claims).ok()?).ok()?;
    SystemTime::UNIX_EPOCH
        .checked_add(Duration::try_from_secs_f64(number(&claims, "\"exp\"")?).ok()?)
}

/// Returns the number after a name in a JSON text. The text is not parsed, which would need a library: a wrong result
/// would only lead to a renewal at the wrong time.
fn number(json: &str, name: &str) -> Option<f64> {
    let (_, value) = json.split_once(name)?;
    let value = value.trim_start().strip_prefix(':')?.trim_start();
    let end = value.find([',', '}']).unwrap_or(value.len());
    value[..end].trim_end().parse().ok()
}

/// When the current token was used and renewed.
#[derive(Debug, Default)]
pub(super) struct Usage {
    last_use: Option<Instant>,
    /// Earliest time of the next renewal, because the last one may have failed.
    renew_after: Option<Instant>,
}

/// Minimum interval between renewals of tokens that no server has refused.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

impl Usage {
    /// Returns whether to renew a token before it is used.
    pub(super) fn renewal(&mut self, expiry: Expiry) -> Renewal {
        let now = Instant::now();
        let renewal = match self.renew_after {
            Some(after) if now < after => Renewal::NotYet,
            _ => expiry.renewal(now, self.last_use.unwrap_or(now)),
        };
        match renewal {
            Renewal::NotYet => self.last_use = Some(now),
            Renewal::Soon => self.renew_after = Some(now + RENEWAL_INTERVAL),
            // Unchanged, so that all callers wait for the same fetch.
            Renewal::Now => {}
        }
        renewal
    }

    /// Records the end of a fetch that callers have waited for.
    pub(super) fn fetched(&mut self, successfully: bool) {
        let now = Instant::now();
        self.last_use = Some(now);
        self.renew_after = (!successfully).then(|| now + RENEWAL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn jwt(claims: &str) -> String {
        format!("e30.{}.signature", URL_SAFE_NO_PAD.encode(claims))
    }

    #[tokio::test(start_paused = true)]
    async fn a_jwt_is_renewed_before_it_expires() {
        let issued = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000);
        let expiry = Expiry::of_jwt(&jwt(r#"{"username":"me","exp":1100}"#), issued);
        let start = Instant::now();
        let after = Duration::from_secs;
        for (seconds, renewal) in [
            (0, Renewal::NotYet),
            (79, Renewal::NotYet),
            (80, Renewal::Soon),
            (100, Renewal::Now),
        ] {
            assert_eq!(
                expiry.renewal(start + after(seconds), start),
                renewal,
                "after {seconds} s"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn tokens_without_a_usable_expiry_are_kept_until_they_are_refused() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000);
        for token in [
            // The clocks differ.
            jwt(r#"{"exp":900}"#),
            jwt(r#"{"exp":1e300}"#),
            jwt(r#"{"exp":"soon"}"#),
            jwt(r#"{"username":"me"}"#),
            jwt("no JSON"),
            "e30.?.signature".to_owned(),
            "abcdefghijklmnop.17".to_owned(),
            String::new(),
        ] {
            assert_eq!(Expiry::of_jwt(&token, now), Expiry::Unknown, "{token}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn simple_tokens_expire_when_they_are_not_used() {
        let expiry = Expiry::of_issued("abcdefghijklmnop.17");
        let last_use = Instant::now();
        assert_eq!(
            expiry.renewal(last_use + UNUSED_TTL / 2, last_use),
            Renewal::NotYet
        );
        assert_eq!(
            expiry.renewal(last_use + UNUSED_TTL, last_use),
            Renewal::Now
        );
        assert_eq!(
            expiry.renewal(last_use + UNUSED_TTL, last_use + UNUSED_TTL / 2),
            Renewal::NotYet
        );
    }
}
