//! Settings for logins: `--auth-token`, `--auth-token-ttl` and `--bcrypt-cost`.

use std::time::Duration;

use stentor_node::TokenKind;
#[cfg(feature = "jwt")]
use stentor_node::{Jwt, JwtSettings, Key};

use super::error::{ConfigError, usage};
use super::values::Values;

/// The costs that bcrypt supports.
const COSTS: std::ops::RangeInclusive<u64> = 4..=31;

/// Returns the kind of tokens that users get.
///
/// # Errors
/// Returns an error if the kind is unknown, or if a key can't be read or used.
pub(super) fn tokens(
    values: &Values,
    warnings: &mut Vec<String>,
) -> Result<TokenKind, ConfigError> {
    let text = values.text("auth-token");
    let (kind, options) = text.split_once(',').unwrap_or((text, ""));
    match kind {
        "simple" => {
            if !options.is_empty() {
                warnings.push(format!(
                    "--auth-token: simple tokens have no options, so {options} has no effect"
                ));
            }
            Ok(TokenKind::Simple(Duration::from_secs(
                values.uint("auth-token-ttl").max(1),
            )))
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
    let cost = values.uint("bcrypt-cost");
    let valid = u32::try_from(cost).ok().filter(|_| COSTS.contains(&cost));
    valid.ok_or_else(|| usage!("--bcrypt-cost={cost} must be from 4 to 31"))
}

#[cfg(not(feature = "jwt"))]
fn jwt(_: &str, _: &mut Vec<String>) -> Result<TokenKind, ConfigError> {
    Err(usage!(
        "--auth-token=jwt: this server was built without the feature `jwt`"
    ))
}

#[cfg(feature = "jwt")]
fn jwt(options: &str, warnings: &mut Vec<String>) -> Result<TokenKind, ConfigError> {
    let read = |path: &str| {
        std::fs::read(path)
            .map(Key)
            .map_err(|error| usage!("--auth-token=jwt: {path} can't be read: {error}"))
    };
    let mut settings = JwtSettings {
        sign_method: String::new(),
        public_key: None,
        private_key: None,
        ttl: Duration::from_secs(300),
        audience: None,
    };
    for option in options.split(',').filter(|option| !option.is_empty()) {
        let (name, value) = option.split_once('=').unwrap_or((option, ""));
        match name {
            // As in etcd.
            "pub-key" | "priv-key" | "ttl" if value.is_empty() => {}
            "sign-method" => value.clone_into(&mut settings.sign_method),
            "pub-key" => settings.public_key = Some(read(value)?),
            "priv-key" => settings.private_key = Some(read(value)?),
            // An empty value is left over from a template, and must not turn off the check.
            "aud" if value.is_empty() => return Err(usage!("--auth-token=jwt: aud is empty")),
            "aud" => settings.audience = Some(value.to_owned()),
            "ttl" => {
                settings.ttl = stentor_proto::parse_duration(value)
                    .map_err(|error| usage!("--auth-token=jwt: ttl={value}: {error}"))?;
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
    // Reports invalid keys before anything is started.
    Jwt::new(&settings).map_err(|error| usage!("--auth-token=jwt: {error}"))?;
    Ok(TokenKind::Jwt(settings))
}
