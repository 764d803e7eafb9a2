//! Reports mistakes in a command line in etcdctl's wording, with suggestions.

use clap::error::{ContextKind, ContextValue, ErrorKind};

use crate::failure::{CliFailure, Result};
use crate::print::show;
use crate::{go, guesses};

/// The command in which an error was found.
#[derive(Default)]
pub(crate) struct CommandPath {
    /// The names of the program and the commands.
    names: Vec<String>,
    /// The long flags of all these commands.
    flags: Vec<String>,
}

impl CommandPath {
    /// Describes the last command of a path that begins with the program.
    pub(crate) fn of(path: &[&clap::Command]) -> CommandPath {
        let names = path.iter().map(|command| command.get_name());
        let flags = path
            .iter()
            .flat_map(|command| command.get_arguments())
            .filter_map(clap::Arg::get_long);
        CommandPath {
            names: names.map(str::to_owned).collect(),
            flags: flags.map(str::to_owned).collect(),
        }
    }
}

/// Prints help if requested. Otherwise returns the error in etcdctl's wording.
pub(crate) fn help_or_failure(error: &clap::Error, command_path: &CommandPath) -> Result<()> {
    use ErrorKind::{DisplayHelp, DisplayHelpOnMissingArgumentOrSubcommand, DisplayVersion};
    if matches!(
        error.kind(),
        DisplayHelp | DisplayHelpOnMissingArgumentOrSubcommand | DisplayVersion
    ) {
        return show(error.render().to_string());
    }
    Err(CliFailure::error(explain(error, command_path)))
}

/// Minimum similarity for a suggestion, from 0 to 1. A single extra, missing or swapped letter is above it.
const MIN_SIMILARITY: f64 = 0.85;

fn explain(error: &clap::Error, command_path: &CommandPath) -> String {
    let usage = error
        .get(ContextKind::Usage)
        .map(|usage| format!("\n{usage}"))
        .unwrap_or_default();

    match error.kind() {
        ErrorKind::UnknownArgument => unknown_argument(error, command_path) + &usage,
        ErrorKind::InvalidSubcommand => unknown_command(error, command_path),
        ErrorKind::ValueValidation => invalid_value(error) + &usage,
        _ => error
            .render()
            .to_string()
            .trim_start_matches("error: ")
            .trim_end()
            .to_owned(),
    }
}

fn unknown_argument(error: &clap::Error, command_path: &CommandPath) -> String {
    let flag = context(error, ContextKind::InvalidArg);
    let Some(after_dash) = flag.strip_prefix('-') else {
        return format!("unexpected argument {}", go::quote(flag));
    };

    let guess = guesses::flag(&flag, &|name| {
        command_path.flags.iter().any(|flag| flag == name)
    });
    if after_dash.starts_with('-') {
        let suggestion = guess.or_else(|| similar_name(error, &flag, ContextKind::SuggestedArg));
        return format!("unknown flag: {flag}{}", did_you_mean(suggestion));
    }

    // A single dash begins combined short flags, the first of which is unknown.
    let first: String = after_dash.chars().take(1).collect();
    format!(
        "unknown shorthand flag: '{first}' in {flag}{}",
        did_you_mean(guess)
    )
}

fn unknown_command(error: &clap::Error, command_path: &CommandPath) -> String {
    let name = context(error, ContextKind::InvalidSubcommand);
    let is_top_level = command_path.names.len() == 1;
    let advice = match guesses::advice(&name) {
        Some(advice) if is_top_level => format!(": {advice}"),
        _ => did_you_mean(similar_name(error, &name, ContextKind::SuggestedSubcommand)),
    };

    let parent = command_path.names.join(" ");
    format!(
        "unknown command \"{name}\" for \"{parent}\"{advice}\n\nRun '{parent} --help' for usage."
    )
}

fn invalid_value(error: &clap::Error) -> String {
    // clap names the flag with its placeholder, as in `--rev <REV>`.
    let flag = context(error, ContextKind::InvalidArg);
    let flag = flag.split([' ', '[', '=']).next().unwrap_or_default();

    let value = go::quote(context(error, ContextKind::InvalidValue));
    let cause = std::error::Error::source(error)
        .map(ToString::to_string)
        .unwrap_or_default();
    format!("invalid argument {value} for \"{flag}\" flag: {cause}")
}

/// Returns a detail of an error, or an empty string if clap doesn't provide it.
fn context(error: &clap::Error, kind: ContextKind) -> String {
    error.get(kind).map(ToString::to_string).unwrap_or_default()
}

/// Returns clap's suggestion for an unknown name, if the name looks like a misspelling of it.
fn similar_name<'a>(error: &'a clap::Error, name: &str, kind: ContextKind) -> Option<&'a str> {
    let suggestion = match error.get(kind)? {
        ContextValue::String(one) => one,
        // clap sorts suggestions by similarity, the best one last.
        ContextValue::Strings(several) => several.last()?,
        _ => return None,
    };

    // Apply a stricter threshold than clap, which suggests even `--endpoints` for `--nope`.
    let similarity = strsim::jaro(name.trim_matches('-'), suggestion.trim_matches('-'));
    (similarity > MIN_SIMILARITY).then_some(suggestion.as_str())
}

fn did_you_mean(suggestion: Option<&str>) -> String {
    match suggestion {
        Some(suggestion) => format!("; did you mean {suggestion}?"),
        None => String::new(),
    }
}
