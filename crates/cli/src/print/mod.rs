//! Output of commands in etcdctl's formats.

mod auth;
mod clients;
mod cluster;
mod coverage;
mod fields;
mod history;
mod kv;
mod lease;
mod members;
mod relay;
mod search;
mod snapshot;
mod top;
mod watch;
mod watchers;

pub(crate) use auth::range_text;
pub(crate) use cluster::{Health, alarm_name};
pub(crate) use history::{
    diff_json, origin, pair_message, plan_json, restore_json, stamp, versions_json,
    warn_if_unreliable,
};
pub(crate) use kv::Show;
pub(crate) use members::MemberChange;
pub(crate) use search::search_json;
pub(crate) use watch::{FollowMark, event_type};
pub(crate) use watchers::{WatcherList, WatcherRows};

use std::io::{IsTerminal as _, Write as _};

use clap::ValueEnum;
use prost::Message;
use serde::Serialize;
use stentor_proto::etcdserverpb::{LeaseRevokeResponse, ResponseHeader};

use self::fields::FieldWriter;
use crate::failure::{CliFailure, Exit, Result};
use crate::table::TextTable;
use crate::{escape, json};

/// An output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum OutputFormat {
    Simple,
    Json,
    Fields,
    Table,
    Protobuf,
}

impl OutputFormat {
    pub(crate) fn parse(text: &str) -> Result<OutputFormat> {
        let mut formats = OutputFormat::value_variants().iter().copied();
        formats
            .find(|format| format.name() == text)
            .ok_or(CliFailure::unsupported("unsupported output format"))
    }

    pub(crate) fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// Formats responses.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Printer {
    pub(crate) format: OutputFormat,
    /// Print keys and values as escaped bytes, and ids in hexadecimal.
    pub(crate) hex: bool,
}

impl Printer {
    /// Fails if the selected format is `unsupported`. Call this before the operation. Otherwise a write could take
    /// effect although its result can't be printed.
    pub(crate) fn refuse_format(&self, unsupported: OutputFormat) -> Result<()> {
        if self.format == unsupported {
            let message = format!("{} not supported as output format", self.format.name());
            return Err(CliFailure::unsupported(message));
        }
        Ok(())
    }

    /// Like [`refuse_format`](Self::refuse_format), for several formats.
    pub(crate) fn refuse_formats(&self, unsupported: &[OutputFormat]) -> Result<()> {
        for &format in unsupported {
            self.refuse_format(format)?;
        }
        Ok(())
    }

    /// Refuses all formats but `simple` and `json`. Most of Stentor's own commands support only these two.
    pub(crate) fn require_simple_or_json(&self) -> Result<()> {
        self.refuse_formats(&[
            OutputFormat::Fields,
            OutputFormat::Table,
            OutputFormat::Protobuf,
        ])
    }

    /// Formats a response. JSON and protobuf are derived from the message; `fields` and `simple` produce the other
    /// formats.
    fn response(
        &self,
        response: &(impl Message + Serialize),
        fields: impl FnOnce(&mut FieldWriter),
        simple: impl FnOnce() -> Vec<u8>,
    ) -> Vec<u8> {
        match self.format {
            OutputFormat::Json => json::line(response).into(),
            OutputFormat::Fields => self.fields(fields),
            OutputFormat::Protobuf => response.encode_to_vec(),
            OutputFormat::Simple | OutputFormat::Table => simple(),
        }
    }

    /// Formats a response that consists only of a header. The simple format prints `message` instead.
    pub(crate) fn change(
        &self,
        header: Option<ResponseHeader>,
        message: impl AsRef<[u8]>,
    ) -> Vec<u8> {
        // All header-only responses have the same encoding, so `LeaseRevokeResponse` can stand in for any of them.
        self.response(
            &LeaseRevokeResponse { header },
            |f| f.header(header),
            || [message.as_ref(), b"\n"].concat(),
        )
    }

    /// Formats rows as a table, or with commas between their cells.
    fn rows(&self, columns: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> Vec<u8> {
        if self.format != OutputFormat::Table {
            return rows
                .into_iter()
                .flat_map(|cells| line(cells.join(", ")))
                .collect();
        }

        let mut table = TextTable::new(columns);
        for cells in rows {
            table.row(cells);
        }
        table.to_string().into()
    }

    /// Formats a key or value for the `simple` format.
    fn text(&self, bytes: &[u8]) -> Vec<u8> {
        if !self.hex {
            return bytes.to_vec();
        }
        bytes
            .iter()
            .flat_map(|b| format!("\\x{b:02x}").into_bytes())
            .collect()
    }
}

fn line(text: impl std::fmt::Display) -> Vec<u8> {
    format!("{text}\n").into_bytes()
}

/// Formats a number of bytes as the web console does, such as `1.5 KiB` or `16 MiB`. Commands shared with etcdctl use
/// decimal units instead: see [`crate::go::bytes`].
pub(crate) fn size(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];

    let power = bytes.max(1).ilog(1024);
    let value = bytes as f64 / 1024_u64.pow(power) as f64;
    let rounded = if value < 10.0 {
        (value * 10.0).round() / 10.0
    } else {
        value.round()
    };
    format!("{rounded} {}", UNITS[power as usize])
}

pub(crate) fn format_key_count(key_count: usize) -> String {
    if key_count == 1 {
        "1 key".to_owned()
    } else {
        format!("{key_count} keys")
    }
}

/// Returns whether the output goes to a terminal, rather than to a script that may expect exactly etcdctl's output.
pub(crate) fn is_output_terminal() -> bool {
    std::io::stdout().is_terminal() && std::io::stderr().is_terminal()
}

/// Prints a hint to standard error, but only on a terminal.
pub(crate) fn hint(text: &str) {
    if is_output_terminal() {
        eprintln!("{text}");
    }
}

/// Writes to standard output immediately. If the reader has closed it, the command ends without a message.
///
/// Other clients choose keys, values and names, so a terminal gets control characters only as escapes. A pipe or a file
/// gets the exact bytes.
pub(crate) fn show(bytes: impl AsRef<[u8]>) -> Result<()> {
    if std::io::stdout().is_terminal() {
        show_styled(escape::controls(bytes.as_ref()))
    } else {
        show_styled(bytes)
    }
}

/// Like [`show`], for output with escape sequences of its own. The caller must have escaped all data in it.
pub(crate) fn show_styled(bytes: impl AsRef<[u8]>) -> Result<()> {
    let mut out = std::io::stdout().lock();
    match out.write_all(bytes.as_ref()).and_then(|()| out.flush()) {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => {
            Err(CliFailure::silent(Exit::Error))
        }
        result => Ok(result?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_the_units_of_the_console() {
        let sizes = [0, 1_023, 1_024, 1_536, 50_000, 16 << 20, 2 << 30, u64::MAX];
        assert_eq!(
            sizes.map(size),
            [
                "0 B", "1023 B", "1 KiB", "1.5 KiB", "49 KiB", "16 MiB", "2 GiB", "16 EiB"
            ]
        );
    }
}
