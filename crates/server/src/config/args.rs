//! The command line and the environment.

use std::ffi::{OsStr, OsString};

use stentor_conventions::parse_bool;

use super::error::{ConfigError, usage};
use super::flags::{Flag, ValueSyntax, did_you_mean, find};
use super::misspelling;
use super::values::Values;

/// Action requested by the command line.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RequestedAction {
    Run,
    Check,
    Version,
    Help,
}

/// Reads the arguments after the program's name into `values`. Accepts `-f v`, `--f v`, `-f=v` and `--f=v`, and `--b`
/// for booleans. If a flag is repeated, the last value is used.
pub(crate) fn read_args(
    args: &[String],
    values: &mut Values,
) -> Result<RequestedAction, ConfigError> {
    let mut remaining_args = args.iter();
    let mut asks_version = false;
    let mut asks_check = false;

    while let Some(arg) = remaining_args.next() {
        let Some(without_dashes) = arg.strip_prefix("--").or_else(|| arg.strip_prefix('-')) else {
            return Err(not_a_flag(arg));
        };
        if without_dashes.is_empty() {
            // `--` ends the flags, and nothing may follow it. A single `-` is not a flag.
            match (arg.as_str(), remaining_args.next()) {
                ("--", None) => break,
                ("--", Some(extra)) => return Err(not_a_flag(extra)),
                _ => return Err(not_a_flag(arg)),
            }
        }

        let (name, inline_value) = split_value(without_dashes);
        match name {
            "h" | "help" => return Ok(RequestedAction::Help),
            "version" => asks_version = read_switch(name, inline_value)?,
            "check-config" => asks_check = read_switch(name, inline_value)?,
            _ => read_flag(name, inline_value, &mut remaining_args, values)?,
        }
    }

    if asks_version {
        Ok(RequestedAction::Version)
    } else if asks_check {
        Ok(RequestedAction::Check)
    } else {
        Ok(RequestedAction::Run)
    }
}

/// Splits `name=value`. Without `=`, the whole argument is the name.
pub(super) fn split_value(arg: &str) -> (&str, Option<&str>) {
    match arg.split_once('=') {
        Some((name, value)) => (name, Some(value)),
        None => (arg, None),
    }
}

/// Reads a boolean option that is not in the table of flags.
fn read_switch(name: &str, inline_value: Option<&str>) -> Result<bool, ConfigError> {
    let text = inline_value.unwrap_or("true");
    parse_bool(text).ok_or_else(|| usage!("--{name}={text} is neither true nor false"))
}

/// Reads one flag. `inline_value` is the text after `=`. Without it, a boolean flag is true, and any other flag
/// consumes the next argument.
fn read_flag(
    name: &str,
    inline_value: Option<&str>,
    remaining_args: &mut std::slice::Iter<'_, String>,
    values: &mut Values,
) -> Result<(), ConfigError> {
    let Some(flag) = find(name) else {
        let suggestion = did_you_mean(name, |flag| format!("--{flag}"));
        return Err(usage!(
            "flag provided but not defined: --{name} (see --help){suggestion}"
        ));
    };

    let value = match inline_value {
        Some(value) => value,
        None if flag.syntax == ValueSyntax::Bool => "true",
        None => remaining_args
            .next()
            .ok_or_else(|| usage!("flag needs an argument: --{name}"))?,
    };
    values.set(flag, value.to_owned(), "command line")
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

/// Reads the variables with these prefixes into `values`. Later prefixes take precedence. Empty variables are ignored,
/// unless their flag [needs a value](Flag::needs_value).
///
/// Returns a warning for each unknown name that is [safe to ignore](misspelling).
pub(crate) fn read_env(
    env: &[(String, OsString)],
    prefixes: &[&str],
    values: &mut Values,
) -> Result<Vec<String>, ConfigError> {
    refuse_wrong_prefixes(env)?;

    let mut warnings = Vec::new();
    for &prefix in prefixes {
        let mut variables: Vec<_> = env
            .iter()
            .filter(|(name, _)| name.starts_with(prefix))
            .collect();
        variables.sort();

        for (name, value) in variables {
            let flag_name = name
                .trim_start_matches(prefix)
                .to_ascii_lowercase()
                .replace('_', "-");
            match find(&flag_name).filter(|flag| prefix == STENTOR || !flag.is_own()) {
                Some(flag) if flag.needs_value() || !value.is_empty() => {
                    values.set(flag, variable_text(name, value)?, name)?
                }
                _ if value.is_empty() => {}
                _ => warnings.extend(unknown_variable_warning(name, prefix, &flag_name)?),
            }
        }
    }

    Ok(warnings)
}

fn refuse_wrong_prefixes(env: &[(String, OsString)]) -> Result<(), ConfigError> {
    for (name, value) in env {
        if !name.starts_with(STENTOR)
            && !value.is_empty()
            && let Some(flag) = misspelling::flag_behind_wrong_prefix(name)
        {
            return Err(usage!(
                "the environment variable {name} is not a valid setting; did you mean {}?",
                variable(flag, STENTOR)
            ));
        }
    }
    Ok(())
}

/// Returns the warning for an unknown variable, if it deserves one, or an error if it is unsafe to ignore.
fn unknown_variable_warning(
    name: &str,
    prefix: &str,
    flag_name: &str,
) -> Result<Option<String>, ConfigError> {
    // etcd reads this variable, although it has no such flag.
    if name == "ETCD_UNSUPPORTED_ARCH" || misspelling::is_of_kubernetes_service(flag_name) {
        return Ok(None);
    }

    let suggestion = did_you_mean(flag_name, |flag| variable(flag, prefix));
    if prefix == STENTOR && misspelling::is_meant_as_setting(flag_name) {
        return Err(usage!(
            "the environment variable {name} is not a valid setting, and ignoring it could be unsafe: correct its \
             name, or unset it{suggestion}"
        ));
    }
    Ok(Some(format!(
        "unrecognized environment variable {name}{suggestion}"
    )))
}

/// Returns the value of a variable as text. The error leaves the value out, since it may contain a password.
pub(super) fn variable_text(name: &str, value: &OsStr) -> Result<String, ConfigError> {
    match value.to_str() {
        Some(text) => Ok(text.to_owned()),
        None => Err(usage!("the environment variable {name} is not UTF-8")),
    }
}

/// Returns the name of the variable that stands for a flag.
pub(super) fn variable<T>(flag: Flag<T>, prefix: &str) -> String {
    let prefix = if flag.is_own() { STENTOR } else { prefix };
    let name = flag.name.to_ascii_uppercase().replace('-', "_");
    format!("{prefix}{name}")
}
