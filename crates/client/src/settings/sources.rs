use std::ffi::OsString;
use std::time::Duration;

use stentor_conventions::{ParseDurationError, parse_bool, parse_duration, text};

use crate::settings::SettingsError;

type Result<T> = std::result::Result<T, SettingsError>;

/// The flags of a tool, and the environment variables that stand in for them.
///
/// A setting has the name of its flag: `dial-timeout` is the flag `--dial-timeout`, or else the variable
/// `ETCDCTL_DIAL_TIMEOUT`. Each method fails if the value is invalid.
pub struct SettingSources<'a> {
    /// The names and values of the flags that were given. An empty value overrides the variable like any other.
    pub flags: &'a [(&'static str, String)],
    /// Looks up an environment variable. An empty one counts as unset.
    pub env: &'a dyn Fn(&str) -> Option<OsString>,
}

impl SettingSources<'_> {
    /// Returns the value of a flag, or else that of its variable, or else `default`. A line end after the value is left
    /// out, since it comes from the file that the value was taken from.
    pub fn text(&self, name: &'static str, default: &str) -> Result<String> {
        let text = self.verbatim(name, default)?;
        match text.trim_end_matches(['\r', '\n']) {
            "" if self.flag(name).is_none() => Ok(default.to_owned()),
            trimmed => Ok(trimmed.to_owned()),
        }
    }

    /// Like [`text`](Self::text), but keeps a line end. A password that was set from the same variable contains it.
    pub(super) fn verbatim(&self, name: &'static str, default: &str) -> Result<String> {
        if let Some(text) = self.flag(name) {
            return Ok(text.to_owned());
        }

        match (self.env)(&variable(name)) {
            Some(value) if !value.is_empty() => value
                .into_string()
                .map_err(|_| SettingsError::NotText { name }),
            _ => Ok(default.to_owned()),
        }
    }

    /// Returns a setting that is true or false.
    pub fn boolean(&self, name: &'static str, default: &str) -> Result<bool> {
        let text = self.text(name, default)?;
        parse_bool(&text).ok_or(SettingsError::InvalidBoolean { name, text })
    }

    /// Returns the addresses of the servers.
    pub fn endpoints(&self) -> Result<Vec<String>> {
        let list = self.text("endpoints", "127.0.0.1:2379")?;
        // etcdctl removes quotes, so they are common in manifests and other places where no shell does that.
        let urls = text::list(&list).map(|url| url.trim_matches('"'));
        Ok(urls
            .filter(|url| !url.is_empty())
            .map(str::to_owned)
            .collect())
    }

    /// Returns the timeout of a call.
    pub fn command_timeout(&self) -> Result<Duration> {
        self.duration("command-timeout", "5s")
    }

    pub(super) fn flag(&self, name: &str) -> Option<&str> {
        let (_, text) = self.flags.iter().find(|(given, _)| *given == name)?;
        Some(text)
    }

    fn duration(&self, name: &'static str, default: &str) -> Result<Duration> {
        let text = self.text(name, default)?;
        parse_duration(&text).map_err(|cause| SettingsError::InvalidDuration { name, text, cause })
    }

    /// Returns a duration. As in etcdctl, a negative one means the same as zero.
    pub(super) fn time_limit(&self, name: &'static str, default: &str) -> Result<Duration> {
        match self.duration(name, default) {
            Err(SettingsError::InvalidDuration {
                cause: ParseDurationError::Negative,
                ..
            }) => Ok(Duration::ZERO),
            other => other,
        }
    }

    /// Refuses discovery by DNS, since ignoring its settings would contact the wrong servers.
    pub(super) fn refuse_discovery(&self) -> Result<()> {
        for name in ["discovery-srv", "discovery-srv-name"] {
            if !self.text(name, "")?.is_empty() {
                return Err(SettingsError::Discovery { name });
            }
        }
        Ok(())
    }
}

/// Returns the environment variable of a setting.
pub(super) fn variable(name: &str) -> String {
    format!("ETCDCTL_{}", name.to_uppercase().replace('-', "_"))
}
