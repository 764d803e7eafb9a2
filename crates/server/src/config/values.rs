//! Values of the flags, from any source.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use stentor_proto::{ParseDurationError, parse_size};
use stentor_transport::{Url, UrlError};

use super::error::{ConfigError, usage};
use super::flags::{Effect, Flag, Kind, default, find};

/// Flags for which 0 selects the default, as in etcd.
const ZERO_IS_DEFAULT: [&str; 2] = ["compaction-batch-limit", "max-concurrent-streams"];

/// Values that were set explicitly. All others have the defaults of the flag table.
#[derive(Debug, Default)]
pub(crate) struct Values {
    given: BTreeMap<&'static str, Given>,
    /// True for a server inside another program.
    pub(crate) is_embedded: bool,
}

#[derive(Debug)]
struct Given {
    flag: &'static Flag,
    text: String,
    is_read: Cell<bool>,
}

impl Values {
    /// Returns empty values for a server inside another program.
    pub(crate) fn embedded() -> Values {
        Values {
            is_embedded: true,
            ..Values::default()
        }
    }

    /// Sets a value, replacing an earlier one. `origin` is its source, for error messages.
    pub(crate) fn set(
        &mut self,
        flag: &'static Flag,
        text: String,
        origin: &str,
    ) -> Result<(), ConfigError> {
        let text = normalize(flag.kind, &text)
            .map_err(|why| usage!("{origin}: the value {text:?} of --{} {why}", flag.name))?;
        let text = if text == "0" && ZERO_IS_DEFAULT.contains(&flag.name) {
            flag.default.to_owned()
        } else {
            text
        };
        let is_read = self
            .given
            .get(flag.name)
            .is_some_and(|old| old.is_read.get() && old.text == text);
        self.given.insert(
            flag.name,
            Given {
                flag,
                text,
                is_read: is_read.into(),
            },
        );
        Ok(())
    }

    /// Gives a flag a valid value, unless it has one.
    pub(crate) fn derive(&mut self, name: &str, text: &str) {
        if let Some(flag) = find(name) {
            self.given.entry(flag.name).or_insert_with(|| Given {
                flag,
                text: text.to_owned(),
                is_read: true.into(),
            });
        }
    }

    /// Removes the value of a flag, and returns it.
    pub(crate) fn take(&mut self, name: &str) -> Option<String> {
        self.given.remove(name).map(|given| given.text)
    }

    /// Returns the names of the flags that were given.
    pub(crate) fn names(&self) -> impl Iterator<Item = &'static str> {
        self.given.keys().copied()
    }

    /// Returns the flags whose values were given but never read, apart from those that are known to be ignored.
    pub(crate) fn unread(&self) -> impl Iterator<Item = &'static str> {
        let unread = self
            .given
            .values()
            .filter(|given| !given.is_read.get() && given.flag.effect != Effect::Ignored);
        unread.map(|given| given.flag.name)
    }

    /// Returns whether a value was given, even if it equals the default.
    pub(crate) fn is_given(&self, name: &str) -> bool {
        self.given.contains_key(name)
    }

    /// Returns the explicitly set flags with this effect, and their values.
    pub(crate) fn given_with(&self, effect: Effect) -> impl Iterator<Item = (&'static Flag, &str)> {
        self.given
            .values()
            .filter(move |given| given.flag.effect == effect)
            .map(|given| (given.flag, given.text.as_str()))
    }

    /// Returns the value of a flag, or its default.
    pub(crate) fn text(&self, name: &str) -> &str {
        match self.given.get(name) {
            Some(given) => {
                given.is_read.set(true);
                &given.text
            }
            None => default(name),
        }
    }

    pub(crate) fn bool(&self, name: &str) -> bool {
        parse_bool(self.text(name)).unwrap_or(false)
    }

    pub(crate) fn uint(&self, name: &str) -> u64 {
        self.text(name).parse().unwrap_or(0)
    }

    pub(crate) fn duration(&self, name: &str) -> Duration {
        parse_duration(self.text(name)).unwrap_or(Duration::ZERO)
    }

    /// Returns the URLs of a flag that contains advertised URLs.
    pub(crate) fn urls(&self, name: &str) -> Result<Vec<Url>, ConfigError> {
        self.urls_by(name, Url::parse)
    }

    /// Returns the URLs of a flag that contains peer URLs.
    pub(crate) fn peer_urls(&self, name: &str) -> Result<Vec<Url>, ConfigError> {
        self.urls_by(name, Url::parse_peer)
    }

    /// Returns the URLs of a flag that contains listen URLs.
    pub(crate) fn listen_urls(&self, name: &str) -> Result<Vec<Url>, ConfigError> {
        self.urls_by(name, Url::parse_listen)
    }

    /// Returns the valid entries of `--initial-cluster`. The others are reported where the flag itself is read.
    pub(super) fn members(&self) -> Vec<(String, Url)> {
        let entries = list(self.text("initial-cluster")).filter_map(|item| item.split_once('='));
        entries
            .filter_map(|(name, url)| Some((name.to_owned(), Url::parse_peer(url).ok()?)))
            .collect()
    }

    /// Returns whether a flag has a value that is not empty.
    pub(super) fn has(&self, name: &str) -> bool {
        !self.text(name).is_empty()
    }

    /// Returns the path that a flag contains, if any.
    pub(crate) fn path(&self, name: &str) -> Option<PathBuf> {
        Some(self.text(name))
            .filter(|text| !text.is_empty())
            .map(PathBuf::from)
    }

    /// Parses one of a fixed set of words. An empty value selects the default.
    pub(super) fn choice<T: Copy>(
        &self,
        name: &str,
        words: &[(&str, T)],
    ) -> Result<T, ConfigError> {
        let text = if self.has(name) {
            self.text(name)
        } else {
            default(name)
        };
        words
            .iter()
            .find(|(word, _)| *word == text)
            .map(|(_, value)| *value)
            .ok_or_else(|| {
                let known: Vec<_> = words.iter().map(|(word, _)| *word).collect();
                usage!("--{name}: {text:?} is not one of {}", known.join(", "))
            })
    }

    fn urls_by(
        &self,
        name: &str,
        parse: fn(&str) -> Result<Url, UrlError>,
    ) -> Result<Vec<Url>, ConfigError> {
        list(self.text(name))
            .map(|text| parse(text).map_err(|why| usage!("--{name}: {text} {why}")))
            .collect()
    }
}

/// Returns the items of a comma-separated list, without empty ones.
pub(crate) fn list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
}

/// Returns whether a URL stands for all addresses of the machine, so that nobody can connect to it.
pub(super) fn is_everywhere(url: &Url) -> bool {
    url.socket().is_none()
        && (url.host().is_empty()
            || url
                .host()
                .parse()
                .is_ok_and(|ip: IpAddr| ip.is_unspecified()))
}

/// Parses a boolean in any form that etcd accepts on its command line or in files.
pub(crate) fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Checks a value. Returns numbers in decimal and without a unit, and other values unchanged.
fn normalize(kind: Kind, text: &str) -> Result<String, &'static str> {
    const SIZE: &str = "is not a size such as 1048576, 512MB or 8GiB";
    let unchanged = |is_valid: bool| is_valid.then(|| text.to_owned());
    let signed = parse_integer(text)
        .and_then(|number| i64::try_from(number).ok())
        .map(|number| number.to_string());
    let unsigned = parse_integer(text)
        .and_then(|number| u64::try_from(number).ok())
        .map(|number| number.to_string());
    let size = parse_size(text).ok().map(|bytes| bytes.to_string());
    let whole = |unit: Duration| {
        let nanos = stentor_proto::parse_duration(text).ok()?.as_nanos();
        let unit = unit.as_nanos();
        (nanos % unit == 0).then(|| (nanos / unit).to_string())
    };
    match kind {
        Kind::Bool => unchanged(parse_bool(text).is_some()).ok_or("is neither true nor false"),
        Kind::Int => signed.ok_or("is not an integer"),
        Kind::Uint => unsigned.ok_or("is not a non-negative integer"),
        Kind::Float => unchanged(text.parse().is_ok_and(f64::is_finite)).ok_or("is not a number"),
        Kind::Duration => unchanged(parse_duration(text).is_some())
            .ok_or("is not a duration such as 100ms, 1m30s or 7d"),
        Kind::Millis => unsigned
            .or(whole(Duration::from_millis(1)))
            .ok_or("is not a whole number of milliseconds, such as 100, 100ms or 1s"),
        Kind::Seconds => unsigned
            .or(whole(Duration::from_secs(1)))
            .ok_or("is not a whole number of seconds, such as 300 or 5m"),
        Kind::Size => unsigned.or(size).ok_or(SIZE),
        Kind::Limit => signed.or(size).ok_or(SIZE),
        // URLs are validated only where they are used, since ignored flags may contain URLs of any form.
        Kind::Urls | Kind::Text => Ok(text.to_owned()),
    }
}

/// Parses an integer. As in Go, it may be hexadecimal, and contain underscores.
fn parse_integer(text: &str) -> Option<i128> {
    let digits = text.replace('_', "");
    match digits.strip_prefix("0x") {
        Some(hex) => i128::from_str_radix(hex, 16).ok(),
        None => digits.parse().ok(),
    }
}

/// Parses a duration. Negative values become zero: where etcd accepts them, both mean "off" or "immediately".
pub(super) fn parse_duration(text: &str) -> Option<Duration> {
    match stentor_proto::parse_duration(text) {
        Err(ParseDurationError::Negative) => Some(Duration::ZERO),
        parsed => parsed.ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::flags;
    use super::*;

    #[test]
    fn every_default_parses_as_its_type() {
        for flag in flags::all() {
            assert_eq!(
                normalize(flag.kind, flag.default).as_deref(),
                Ok(flag.default),
                "--{}",
                flag.name
            );
            if flag.kind == Kind::Urls {
                Values::default().urls(flag.name).unwrap();
            }
        }
    }

    #[test]
    fn every_size_and_time_takes_a_unit() {
        for flag in flags::all().filter(|flag| matches!(flag.kind, Kind::Int | Kind::Uint)) {
            let words = ["bytes", "size", "time", "timeout", "interval", "ttl"];
            assert!(
                !flag.name.split('-').any(|word| words.contains(&word)),
                "--{}",
                flag.name
            );
        }
    }

    #[test]
    fn flag_names_are_unique() {
        let mut names: Vec<_> = flags::all().map(|flag| flag.name).collect();
        names.sort_unstable();
        let rows = names.len();
        names.dedup();
        assert_eq!(names.len(), rows);
    }

    #[test]
    fn negative_durations_are_zero() {
        let parsed = ["-1s", "1m30s", "-x", "5"].map(parse_duration);
        assert_eq!(
            parsed,
            [
                Some(Duration::ZERO),
                Some(Duration::from_secs(90)),
                None,
                None
            ]
        );
    }
}
