//! Reports mistakes in a command line in etcdctl's wording, with suggestions.

use clap::error::{ContextKind, ContextValue, ErrorKind};

use crate::failure::{Failure, Result};
use crate::print::show;
use crate::{go, guesses};

/// The command in which an error was found.
#[derive(Default)]
pub(crate) struct Place {
    /// The names of the program and the commands.
    pub(crate) names: Vec<String>,
    /// Their long flags.
    pub(crate) flags: Vec<String>,
}

/// Prints help if requested. Otherwise returns the error in etcdctl's wording.
pub(crate) fn help_or_failure(error: &clap::Error, place: &Place) -> Result<()> {
    use ErrorKind::{DisplayHelp, DisplayHelpOnMissingArgumentOrSubcommand, DisplayVersion};
    if matches!(
        error.kind(),
        DisplayHelp | DisplayHelpOnMissingArgumentOrSubcommand | DisplayVersion
    ) {
        return show(error.render().to_string());
    }
    Err(Failure::error(explain(error, place)))
}

/// Minimum similarity for a suggestion, from 0 to 1. A single extra, missing or swapped letter is above it.
const MIN_SIMILARITY: f64 = 0.85;

fn explain(error: &clap::Error, place: &Place) -> String {
    let context = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
    let similar = |name: &str, kind| {
        let meant = match error.get(kind) {
            Some(ContextValue::String(one)) => Some(one),
            // clap sorts suggestions by similarity, the best one last.
            Some(ContextValue::Strings(several)) => several.last(),
            _ => None,
        };
        // Filter the suggestions, since clap suggests even `--endpoints` for `--nope`.
        let meant = meant.filter(|meant| {
            strsim::jaro(name.trim_matches('-'), meant.trim_matches('-')) > MIN_SIMILARITY
        });
        meant.map_or_else(String::new, |meant| format!("; did you mean {meant}?"))
    };
    let usage = error
        .get(ContextKind::Usage)
        .map(|usage| format!("\n{usage}"))
        .unwrap_or_default();
    match error.kind() {
        ErrorKind::UnknownArgument => {
            let flag = context(ContextKind::InvalidArg);
            if !flag.starts_with('-') {
                return format!("unexpected argument {}{usage}", go::quote(flag));
            }
            let meant = guesses::flag(&flag, &|name| place.flags.iter().any(|flag| flag == name));
            let meant = meant.map(|meant| format!("; did you mean {meant}?"));
            // A single dash: combined short flags, the first of which is unknown.
            match flag.strip_prefix('-').filter(|f| !f.starts_with('-')) {
                Some(cluster) => {
                    let first: String = cluster.chars().take(1).collect();
                    format!(
                        "unknown shorthand flag: '{first}' in {flag}{}{usage}",
                        meant.unwrap_or_default()
                    )
                }
                None => {
                    let meant = meant.unwrap_or_else(|| similar(&flag, ContextKind::SuggestedArg));
                    format!("unknown flag: {flag}{meant}{usage}")
                }
            }
        }
        ErrorKind::InvalidSubcommand => {
            let name = context(ContextKind::InvalidSubcommand);
            let advice = guesses::advice(&name)
                .filter(|_| place.names.len() == 1)
                .map(|advice| format!(": {advice}"));
            let advice = advice.unwrap_or_else(|| similar(&name, ContextKind::SuggestedSubcommand));
            let parent = place.names.join(" ");
            format!(
                "unknown command \"{name}\" for \"{parent}\"{advice}\n\nRun '{parent} --help' for usage."
            )
        }
        ErrorKind::ValueValidation => {
            let flag = context(ContextKind::InvalidArg);
            let flag = flag.split([' ', '[', '=']).next().unwrap_or_default();
            let value = go::quote(context(ContextKind::InvalidValue));
            let cause = std::error::Error::source(error)
                .map(ToString::to_string)
                .unwrap_or_default();
            format!("invalid argument {value} for \"{flag}\" flag: {cause}{usage}")
        }
        _ => error
            .render()
            .to_string()
            .trim_start_matches("error: ")
            .trim_end()
            .to_owned(),
    }
}
