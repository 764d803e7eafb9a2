//! The command line and the environment.

use super::error::{ConfigError, usage};
use super::flags::{Flag, Kind, did_you_mean, find};
use super::values::{Values, parse_bool};

/// Action requested by the command line.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Asked {
    Run,
    Check,
    Version,
    Help,
}

/// Reads the arguments after the program's name into `values`. Accepts `-f v`, `--f v`, `-f=v` and `--f=v`, and `--b`
/// for booleans. If a flag is repeated, the last value is used.
pub(crate) fn read_args(args: &[String], values: &mut Values) -> Result<Asked, ConfigError> {
    let mut rest = args.iter();
    let mut version = false;
    let mut check = false;
    while let Some(arg) = rest.next() {
        let Some(body) = arg.strip_prefix("--").or_else(|| arg.strip_prefix('-')) else {
            return Err(not_a_flag(arg));
        };
        if body.is_empty() {
            // `--` ends the flags, and nothing may follow it. A single `-` is not a flag.
            match (arg.as_str(), rest.next()) {
                ("--", None) => break,
                ("--", Some(extra)) => return Err(not_a_flag(extra)),
                _ => return Err(not_a_flag(arg)),
            }
        }
        let (name, inline) = match body.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (body, None),
        };
        match name {
            "h" | "help" => return Ok(Asked::Help),
            "version" | "check-config" => {
                let switch = if name == "version" {
                    &mut version
                } else {
                    &mut check
                };
                let text = inline.as_deref().unwrap_or("true");
                *switch = parse_bool(text)
                    .ok_or_else(|| usage!("--{name}={text} is neither true nor false"))?;
                continue;
            }
            _ => {}
        }
        let flag = find(name).ok_or_else(|| {
            let meant = did_you_mean(name, |flag| format!("--{flag}"));
            usage!("flag provided but not defined: --{name} (see --help){meant}")
        })?;
        let value = match inline {
            Some(value) => value,
            None if flag.kind == Kind::Bool => "true".to_owned(),
            None => rest
                .next()
                .cloned()
                .ok_or_else(|| usage!("flag needs an argument: --{name}"))?,
        };
        values.set(flag, value, "command line")?;
    }
    Ok(match (version, check) {
        (true, _) => Asked::Version,
        (false, true) => Asked::Check,
        (false, false) => Asked::Run,
    })
}

fn not_a_flag(arg: &str) -> ConfigError {
    match arg {
        "gateway" | "grpc-proxy" => usage!(
            "the etcd command {arg} is not supported: use a relay instead, which serves reads and watches itself and \
             forwards the rest (`stentor relay --source=URL`)"
        ),
        "demo" => usage!("the demo takes none of the server's flags: run `stentor demo`"),
        _ => usage!("{arg:?} is not a valid flag"),
    }
}

pub(super) const ETCD: &str = "ETCD_";
pub(super) const STENTOR: &str = "STENTOR_";

/// Reads the variables with these prefixes into `values`. Later prefixes take precedence, and empty variables are
/// ignored. Returns a warning for each unknown name. It is not an error, since orchestrators set variables of their
/// own: a Kubernetes service called `etcd` or `stentor` creates `ETCD_PORT` or `STENTOR_PORT`.
pub(crate) fn read_env(
    env: &[(String, String)],
    prefixes: &[&str],
    values: &mut Values,
) -> Result<Vec<String>, ConfigError> {
    let mut unknown = Vec::new();
    for &prefix in prefixes {
        let mut found: Vec<_> = env
            .iter()
            .filter(|(name, value)| name.starts_with(prefix) && !value.is_empty())
            .collect();
        found.sort();
        for (name, value) in found {
            let flag_name = name
                .trim_start_matches(prefix)
                .to_ascii_lowercase()
                .replace('_', "-");
            match find(&flag_name).filter(|flag| prefix == STENTOR || !flag.is_own()) {
                Some(flag) => values.set(flag, value.clone(), name)?,
                None if name == "ETCD_UNSUPPORTED_ARCH" => {}
                None => {
                    let meant = did_you_mean(&flag_name, |flag| variable(flag, prefix));
                    unknown.push(format!("unrecognized environment variable {name}{meant}"));
                }
            }
        }
    }
    Ok(unknown)
}

/// Returns the name of the variable that stands for a flag.
pub(super) fn variable(flag: &str, prefix: &str) -> String {
    let prefix = if find(flag).is_some_and(Flag::is_own) {
        STENTOR
    } else {
        prefix
    };
    format!("{prefix}{}", flag.to_ascii_uppercase().replace('-', "_"))
}
