//! Flags with the conventions of Go's flag libraries, which etcdctl uses.

use std::ffi::OsStr;

use clap::builder::{PossibleValue, TypedValueParser};
use clap::{Arg, ArgAction};

use crate::go;

/// Adapts flags to Go's conventions: booleans accept `=true` and `=false`, values may start with a dash, and the last
/// value of a repeated flag wins.
///
/// A boolean that isn't false by default is declared as a flag with the value name `BOOL`.
pub(crate) fn like_go(command: clap::Command) -> clap::Command {
    command
        .args_override_self(true)
        .mut_args(flag_like_go)
        .mut_subcommands(like_go)
}

fn flag_like_go(mut flag: Arg) -> Arg {
    flag = match flag.get_action() {
        ArgAction::SetTrue => flag
            .action(ArgAction::Set)
            .default_value("false")
            .hide_default_value(true)
            .hide_possible_values(true)
            .value_parser(go::parse_bool)
            .value_name("BOOL"),
        ArgAction::Set if !flag.is_positional() => flag.allow_hyphen_values(true),
        _ => flag,
    };

    // A boolean takes a value only after `=`, so that `--prefix KEY` doesn't consume the key.
    if flag
        .get_value_names()
        .is_some_and(|names| names == ["BOOL"])
    {
        flag = flag
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("true");
    }

    if flag.get_default_values() == [""] {
        flag.hide_default_value(true)
    } else {
        flag
    }
}

/// Parses an item of a comma-separated list without the white space around it.
#[derive(Clone)]
pub(crate) struct ListItem<P>(pub(crate) P);

impl<P: TypedValueParser> TypedValueParser for ListItem<P> {
    type Value = P::Value;

    fn parse_ref(
        &self,
        command: &clap::Command,
        flag: Option<&Arg>,
        item: &OsStr,
    ) -> Result<P::Value, clap::Error> {
        let trimmed = item.to_str().map_or(item, |text| OsStr::new(text.trim()));
        self.0.parse_ref(command, flag, trimmed)
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        self.0.possible_values()
    }
}

/// Parses the value of a signed integer flag.
pub(crate) fn int(text: &str) -> Result<i64, String> {
    go::parse_int(text, 0)
}

/// Parses the value of an unsigned integer flag.
pub(crate) fn uint(text: &str) -> Result<u64, String> {
    go::parse_uint(text, 0)
}

/// Converts a duration such as `10m` to seconds, rounded up. Returns `None` for other text, such as a plain number.
pub(crate) fn duration_in_seconds(text: &str) -> Option<i64> {
    let duration = stentor_conventions::parse_duration(text).ok()?;
    i64::try_from(duration.as_nanos().div_ceil(1_000_000_000)).ok()
}

/// Parses the value of a flag that is a number of seconds, or a duration.
pub(crate) fn seconds<T: TryFrom<i64>>(text: &str) -> Result<T, String> {
    let seconds = match duration_in_seconds(text) {
        Some(seconds) => seconds,
        None => int(text)?,
    };
    T::try_from(seconds).map_err(|_| "value out of range".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seconds_may_have_a_unit() {
        assert_eq!(
            ["90", "1m30s", "1500ms", "1d"].map(seconds::<u32>),
            [Ok(90), Ok(90), Ok(2), Ok(86_400)]
        );
        assert!(seconds::<u32>("-1").is_err() && seconds::<i64>("1x").is_err());
    }
}
