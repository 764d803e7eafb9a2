//! Values of the flags, from any source.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

pub(crate) use stentor_conventions::text::list;
use stentor_conventions::{ParseDurationError, parse_bool, parse_size};
use stentor_transport::{Url, UrlError};

use super::error::{ConfigError, usage};
use super::flags::{self, Effect, Flag, Text, Urls, ValueSyntax};

/// Flags for which 0 selects the default, as in etcd.
const ZERO_IS_DEFAULT: [Flag; 2] = [
    flags::COMPACTION_BATCH_LIMIT.untyped(),
    flags::MAX_CONCURRENT_STREAMS.untyped(),
];

/// Values that were set explicitly. All others have the defaults of the flag table.
#[derive(Debug, Default)]
pub(crate) struct Values {
    /// Keyed by flag name, so that messages list flags alphabetically.
    given: BTreeMap<&'static str, GivenValue>,
    /// True for a server inside another program.
    pub(crate) is_embedded: bool,
}

#[derive(Debug)]
struct GivenValue {
    flag: Flag,
    text: String,
    /// Whether any code has read the value; see [`Values::unread`].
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
        flag: Flag,
        text: String,
        origin: &str,
    ) -> Result<(), ConfigError> {
        let mut text = normalize(flag.syntax, &text)
            .map_err(|why| usage!("{origin}: the value {text:?} of --{flag} {why}"))?;
        if text == "0" && ZERO_IS_DEFAULT.contains(&flag) {
            text = flag.default.to_owned();
        }

        // Flags are applied again after a file, and an unchanged value still counts as read.
        let old = self.given.get(flag.name);
        let is_read = old.is_some_and(|old| old.is_read.get() && old.text == text);

        let value = GivenValue {
            flag,
            text,
            is_read: Cell::new(is_read),
        };
        self.given.insert(flag.name, value);
        Ok(())
    }

    /// Sets a value that follows from other flags, unless the flag was given. `text` isn't validated.
    pub(crate) fn derive<T>(&mut self, flag: Flag<T>, text: &str) {
        self.given.entry(flag.name).or_insert_with(|| GivenValue {
            flag: flag.untyped(),
            text: text.to_owned(),
            is_read: Cell::new(true),
        });
    }

    /// Removes the value of a flag, and returns it.
    pub(crate) fn take<T>(&mut self, flag: Flag<T>) -> Option<String> {
        self.given.remove(flag.name).map(|given| given.text)
    }

    /// Returns the flags that were given.
    pub(crate) fn given_flags(&self) -> impl Iterator<Item = Flag> {
        self.given.values().map(|given| given.flag)
    }

    /// Returns the flags whose values were given but never read, apart from those that are known to be ignored.
    pub(crate) fn unread(&self) -> impl Iterator<Item = Flag> {
        self.given
            .values()
            .filter(|given| !given.is_read.get() && given.flag.effect != Effect::Ignored)
            .map(|given| given.flag)
    }

    /// Returns whether a value was given, even if it equals the default.
    pub(crate) fn is_given<T>(&self, flag: Flag<T>) -> bool {
        self.given.contains_key(flag.name)
    }

    /// Returns the explicitly set flags with this effect, and their values.
    pub(crate) fn given_with(&self, effect: Effect) -> impl Iterator<Item = (Flag, &str)> {
        self.given
            .values()
            .filter(move |given| given.flag.effect == effect)
            .map(|given| (given.flag, given.text.as_str()))
    }

    /// Returns the value of any flag as it would be written on the command line, or its default.
    pub(super) fn unparsed<T>(&self, flag: Flag<T>) -> &str {
        let Some(given) = self.given.get(flag.name) else {
            return flag.default;
        };

        given.is_read.set(true);
        &given.text
    }

    /// Returns whether a flag has a value that is not empty.
    pub(super) fn has<T>(&self, flag: Flag<T>) -> bool {
        !self.unparsed(flag).is_empty()
    }
}

/// Typed access. Booleans, numbers and durations were checked by [`Values::set`], and their defaults
/// by a test, so reading them returns no error.
impl Values {
    pub(crate) fn text(&self, flag: Flag<Text>) -> &str {
        self.unparsed(flag)
    }

    pub(crate) fn bool(&self, flag: Flag<bool>) -> bool {
        parse_bool(self.unparsed(flag)).unwrap_or(false)
    }

    pub(crate) fn int(&self, flag: Flag<i64>) -> i64 {
        self.unparsed(flag).parse().unwrap_or(0)
    }

    pub(crate) fn uint(&self, flag: Flag<u64>) -> u64 {
        self.unparsed(flag).parse().unwrap_or(0)
    }

    pub(crate) fn float(&self, flag: Flag<f64>) -> f64 {
        self.unparsed(flag).parse().unwrap_or(0.0)
    }

    pub(crate) fn duration(&self, flag: Flag<Duration>) -> Duration {
        parse_duration(self.unparsed(flag)).unwrap_or(Duration::ZERO)
    }

    /// Returns the text of a flag, unless it is empty.
    pub(super) fn non_empty(&self, flag: Flag<Text>) -> Option<&str> {
        let text = self.text(flag);
        (!text.is_empty()).then_some(text)
    }

    /// Returns the path that a flag contains, if any.
    pub(crate) fn path(&self, flag: Flag<Text>) -> Option<PathBuf> {
        self.non_empty(flag).map(PathBuf::from)
    }

    /// Returns the comma-separated items of a flag.
    pub(super) fn list(&self, flag: Flag<Text>) -> impl Iterator<Item = &str> {
        list(self.text(flag))
    }

    /// Parses one of a fixed set of words. An empty value selects the default.
    pub(super) fn choice<T: Copy>(
        &self,
        flag: Flag<Text>,
        words: &[(&str, T)],
    ) -> Result<T, ConfigError> {
        let text = self.non_empty(flag).unwrap_or(flag.default);
        if let Some((_, value)) = words.iter().find(|(word, _)| *word == text) {
            return Ok(*value);
        }

        let known: Vec<_> = words.iter().map(|(word, _)| *word).collect();
        Err(usage!(
            "--{flag}: {text:?} is not one of {}",
            known.join(", ")
        ))
    }

    /// Returns the valid entries of `--initial-cluster`. Invalid entries are skipped here, and reported by `build`.
    pub(super) fn members(&self) -> Vec<(String, Url)> {
        self.list(flags::INITIAL_CLUSTER)
            .filter_map(|item| item.split_once('='))
            .filter_map(|(name, url)| Some((name.to_owned(), Url::parse_peer(url).ok()?)))
            .collect()
    }

    /// Returns the URLs of a flag that contains advertised URLs.
    pub(crate) fn urls(&self, flag: Flag<Urls>) -> Result<Vec<Url>, ConfigError> {
        self.urls_by(flag, Url::parse)
    }

    /// Returns the URLs of a flag that contains peer URLs.
    pub(crate) fn peer_urls(&self, flag: Flag<Urls>) -> Result<Vec<Url>, ConfigError> {
        self.urls_by(flag, Url::parse_peer)
    }

    /// Returns the URLs of a flag that contains listen URLs.
    pub(crate) fn listen_urls(&self, flag: Flag<Urls>) -> Result<Vec<Url>, ConfigError> {
        self.urls_by(flag, Url::parse_listen)
    }

    fn urls_by(
        &self,
        flag: Flag<Urls>,
        parse: fn(&str) -> Result<Url, UrlError>,
    ) -> Result<Vec<Url>, ConfigError> {
        list(self.unparsed(flag))
            .map(|text| parse(text).map_err(|why| usage!("--{flag}: {text} {why}")))
            .collect()
    }
}

/// Returns whether a URL has an unspecified host such as `0.0.0.0`, which can be listened on but not connected to.
pub(super) fn is_everywhere(url: &Url) -> bool {
    if url.socket().is_some() {
        return false;
    }

    let host = url.host();
    host.is_empty() || host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified())
}

/// Checks a value. Returns numbers in decimal and without a unit, and other values unchanged.
fn normalize(syntax: ValueSyntax, text: &str) -> Result<String, &'static str> {
    match syntax {
        ValueSyntax::Bool if parse_bool(text).is_none() => Err("is neither true nor false"),
        ValueSyntax::Float if !text.parse().is_ok_and(f64::is_finite) => Err("is not a number"),
        ValueSyntax::Duration if parse_duration(text).is_none() => {
            Err("is not a duration such as 100ms, 1m30s or 7d")
        }
        ValueSyntax::Bool | ValueSyntax::Float | ValueSyntax::Duration => Ok(text.to_owned()),

        ValueSyntax::Int => normalize_integer::<i64>(text).ok_or("is not an integer"),
        ValueSyntax::Uint => normalize_integer::<u64>(text).ok_or("is not a non-negative integer"),
        ValueSyntax::Millis => normalize_time(text, Duration::from_millis(1))
            .ok_or("is not a whole number of milliseconds, such as 100, 100ms or 1s"),
        ValueSyntax::Seconds => normalize_time(text, Duration::from_secs(1))
            .ok_or("is not a whole number of seconds, such as 300 or 5m"),
        ValueSyntax::Size => normalize_size::<u64>(text),
        ValueSyntax::Limit => normalize_size::<i64>(text),

        // URLs are validated only where they are used, since ignored flags may contain URLs of any form.
        ValueSyntax::Urls | ValueSyntax::Text => Ok(text.to_owned()),
    }
}

/// Converts an integer that fits into `T` to decimal. As in Go, it may be hexadecimal, and contain underscores.
fn normalize_integer<T: TryFrom<i128>>(text: &str) -> Option<String> {
    let digits = text.replace('_', "");
    let number = match digits.strip_prefix("0x") {
        Some(hex) => i128::from_str_radix(hex, 16).ok()?,
        None => digits.parse().ok()?,
    };

    T::try_from(number).is_ok().then(|| number.to_string())
}

/// Converts a number or a duration to a whole number of `unit`s.
fn normalize_time(text: &str, unit: Duration) -> Option<String> {
    if let Some(count) = normalize_integer::<u64>(text) {
        return Some(count);
    }

    let nanos = stentor_conventions::parse_duration(text).ok()?.as_nanos();
    let unit_nanos = unit.as_nanos();
    (nanos % unit_nanos == 0).then(|| (nanos / unit_nanos).to_string())
}

/// Converts an integer that fits into `T`, or a size with a unit, to a number of bytes.
fn normalize_size<T: TryFrom<i128>>(text: &str) -> Result<String, &'static str> {
    if let Some(bytes) = normalize_integer::<T>(text) {
        return Ok(bytes);
    }

    match parse_size(text) {
        Ok(bytes) => Ok(bytes.to_string()),
        Err(_) => Err("is not a size such as 1048576, 512MB or 8GiB"),
    }
}

/// Parses a duration. Negative values become zero: where etcd accepts them, both mean "off" or "immediately".
pub(super) fn parse_duration(text: &str) -> Option<Duration> {
    match stentor_conventions::parse_duration(text) {
        Err(ParseDurationError::Negative) => Some(Duration::ZERO),
        parsed => parsed.ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_default_parses_as_its_type() {
        for flag in flags::all() {
            assert_eq!(
                normalize(flag.syntax, flag.default).as_deref(),
                Ok(flag.default),
                "--{}",
                flag.name
            );
            if flag.syntax == ValueSyntax::Urls {
                for url in list(flag.default) {
                    Url::parse(url).unwrap();
                }
            }
        }
    }

    #[test]
    fn every_size_and_time_takes_a_unit() {
        for flag in
            flags::all().filter(|flag| matches!(flag.syntax, ValueSyntax::Int | ValueSyntax::Uint))
        {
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
