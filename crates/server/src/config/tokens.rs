//! Settings for logins: `--auth-token`, `--auth-token-ttl` and `--bcrypt-cost`.

use std::time::Duration;

use stentor_node::TokenKind;
#[cfg(feature = "jwt")]
use stentor_node::{Jwt, JwtKey, JwtSettings};

use super::error::{ConfigError, usage};
use super::flags;
use super::values::Values;

/// The costs that bcrypt supports.
const COSTS: std::ops::RangeInclusive<u32> = 4..=31;

/// Returns the kind of tokens that users get.
///
/// # Errors
/// Returns an error if the kind is unknown, or if a key can't be read or used.
pub(super) fn tokens(
    values: &Values,
    warnings: &mut Vec<String>,
) -> Result<TokenKind, ConfigError> {
    let text = values.text(flags::AUTH_TOKEN);
    let (kind, options) = text.split_once(',').unwrap_or((text, ""));

    match kind {
        "simple" => {
            if !options.is_empty() {
                warnings.push(format!(
                    "--auth-token: simple tokens have no options, so {options} has no effect"
                ));
            }
            let ttl_seconds = values.uint(flags::AUTH_TOKEN_TTL).max(1);
            Ok(TokenKind::Simple(Duration::from_secs(ttl_seconds)))
        }
        "jwt" => jwt(options, warnings),
        _ => Err(usage!(
            "--auth-token={text}: the type of token must be simple or jwt"
        )),
    }
}

/// Returns the cost of hashing a password.
///
/// # Errors
/// Returns an error if bcrypt doesn't support the cost.
pub(super) fn bcrypt_cost(values: &Values) -> Result<u32, ConfigError> {
    let cost = values.uint(flags::BCRYPT_COST);
    match u32::try_from(cost) {
        Ok(cost) if COSTS.contains(&cost) => Ok(cost),
        _ => Err(usage!("--bcrypt-cost={cost} must be from 4 to 31")),
    }
}

#[cfg(not(feature = "jwt"))]
fn jwt(_: &str, _: &mut Vec<String>) -> Result<TokenKind, ConfigError> {
    Err(usage!(
        "--auth-token=jwt: this server was built without the feature `jwt`"
    ))
}

#[cfg(feature = "jwt")]
fn jwt(options: &str, warnings: &mut Vec<String>) -> Result<TokenKind, ConfigError> {
    let mut settings = JwtSettings {
        sign_method: String::new(),
        public_key: None,
        private_key: None,
        ttl: Duration::from_secs(300),
        audience: None,
    };

    for option in stentor_conventions::text::list(options) {
        let (name, value) = option.split_once('=').unwrap_or((option, ""));
        match name {
            // etcd also ignores these options if they are empty.
            "pub-key" | "priv-key" | "ttl" if value.is_empty() => {}
            "sign-method" => value.clone_into(&mut settings.sign_method),
            "pub-key" => settings.public_key = Some(read_key(value)?),
            "priv-key" => settings.private_key = Some(read_key(value)?),
            // An empty value is left over from a template, and must not turn off the check.
            "aud" if value.is_empty() => return Err(usage!("--auth-token=jwt: aud is empty")),
            "aud" => settings.audience = Some(value.to_owned()),
            "ttl" => {
                settings.ttl = stentor_conventions::parse_duration(value)
                    .map_err(|error| usage!("--auth-token=jwt: ttl={value}: {error}"))?;
            }
            _ if is_meant_as_audience(name) => {
                return Err(usage!(
                    "--auth-token=jwt: {name:?} is not a valid option; did you mean aud?"
                ));
            }
            _ => warnings.push(format!(
                "--auth-token=jwt: unknown option {name} has no effect"
            )),
        }
    }

    if settings.sign_method.is_empty() {
        return Err(usage!(
            "--auth-token=jwt: sign-method is missing, for example sign-method=RS256"
        ));
    }

    // Parse the keys now, so that invalid ones are reported before anything starts.
    Jwt::new(&settings).map_err(|error| usage!("--auth-token=jwt: {error}"))?;
    Ok(TokenKind::Jwt(settings))
}

/// Returns whether an unknown option was meant as `aud`. etcd lacks that option, so it is no leftover, and ignoring it
/// would admit the tokens of other services.
#[cfg(feature = "jwt")]
fn is_meant_as_audience(option: &str) -> bool {
    let option = option.trim().to_ascii_lowercase();
    option.starts_with("aud") || strsim::damerau_levenshtein(&option, "aud") <= 1
}

#[cfg(feature = "jwt")]
fn read_key(path: &str) -> Result<JwtKey, ConfigError> {
    std::fs::read(path)
        .map(JwtKey)
        .map_err(|error| usage!("--auth-token=jwt: {path} can't be read: {error}"))
}
