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
pub(super) enum RenewalUrgency {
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
        if let Some(expiry) = exp_claim(token)
            && let Ok(time_left) = expiry.duration_since(now)
            && let Some(expires_at) = Instant::now().checked_add(time_left)
        {
            // Leave a fifth of the time for the renewal.
            let renew_at = expires_at - time_left / 5;
            Expiry::Until {
                renew_at,
                expires_at,
            }
        } else {
            Expiry::Unknown
        }
    }

    fn renewal_urgency(self, now: Instant, last_use: Instant) -> RenewalUrgency {
        match self {
            Expiry::Until { expires_at, .. } if now >= expires_at => RenewalUrgency::Now,
            Expiry::Until { renew_at, .. } if now >= renew_at => RenewalUrgency::Soon,
            Expiry::Unused(ttl) if now >= last_use + ttl => RenewalUrgency::Now,
            _ => RenewalUrgency::NotYet,
        }
    }
}

/// Returns the time in the claim `exp` of a JWT. The client does not verify the token, since only its server relies on
/// it.
fn exp_claim(token: &str) -> Option<SystemTime> {
    let (signed, _signature) = token.rsplit_once('.')?;
    let (_header, claims) = signed.split_once('.')?;
    let claims = URL_SAFE_NO_PAD.decode(claims).ok()?;
    let claims = String::from_utf8(claims).ok()?;

    let seconds = json_number(&claims, "\"exp\"")?;
    let since_epoch = Duration::try_from_secs_f64(seconds).ok()?;
    SystemTime::UNIX_EPOCH.checked_add(since_epoch)
}

/// Returns the number after a name in a JSON text. The text is not parsed, which would need a library: a wrong result
/// would only lead to a renewal at the wrong time.
fn json_number(json: &str, name: &str) -> Option<f64> {
    let (_, value) = json.split_once(name)?;
    let value = value.trim_start().strip_prefix(':')?.trim_start();
    let end = value.find([',', '}']).unwrap_or(value.len());
    value[..end].trim_end().parse().ok()
}

/// When the current token was used and renewed.
#[derive(Debug, Default)]
pub(super) struct TokenUsage {
    last_use: Option<Instant>,
    /// Earliest time of the next renewal, because the last one may have failed.
    renew_after: Option<Instant>,
}

/// Minimum interval between renewals of tokens that no server has refused.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

impl TokenUsage {
    /// Returns whether to renew a token before it is used.
    pub(super) fn renewal_urgency(&mut self, expiry: Expiry) -> RenewalUrgency {
        let now = Instant::now();
        let renewal = match self.renew_after {
            Some(after) if now < after => RenewalUrgency::NotYet,
            _ => expiry.renewal_urgency(now, self.last_use.unwrap_or(now)),
        };

        match renewal {
            RenewalUrgency::NotYet => self.last_use = Some(now),
            RenewalUrgency::Soon => self.renew_after = Some(now + RENEWAL_INTERVAL),
            // Nothing is recorded, so that all callers wait for the same fetch.
            RenewalUrgency::Now => {}
        }
        renewal
    }

    /// Records the success of a fetch that callers have waited for.
    pub(super) fn fetch_succeeded(&mut self) {
        self.last_use = Some(Instant::now());
        self.renew_after = None;
    }

    /// Records the failure of a fetch that callers have waited for, which postpones the next renewal.
    pub(super) fn fetch_failed(&mut self) {
        let now = Instant::now();
        self.last_use = Some(now);
        self.renew_after = Some(now + RENEWAL_INTERVAL);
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
            (0, RenewalUrgency::NotYet),
            (79, RenewalUrgency::NotYet),
            (80, RenewalUrgency::Soon),
            (100, RenewalUrgency::Now),
        ] {
            assert_eq!(
                expiry.renewal_urgency(start + after(seconds), start),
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
            expiry.renewal_urgency(last_use + UNUSED_TTL / 2, last_use),
            RenewalUrgency::NotYet
        );
        assert_eq!(
            expiry.renewal_urgency(last_use + UNUSED_TTL, last_use),
            RenewalUrgency::Now
        );
        assert_eq!(
            expiry.renewal_urgency(last_use + UNUSED_TTL, last_use + UNUSED_TTL / 2),
            RenewalUrgency::NotYet
        );
    }
}
