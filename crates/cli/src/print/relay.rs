//! Output of the `relay` commands.

use serde::Serialize;
use stentor_proto::relaypb::StatusResponse;
use stentor_proto::relaypb::status_response::State;

use super::{OutputFormat, Printer, size};
use crate::json;

impl Printer {
    /// Formats the status of each endpoint.
    pub(crate) fn relays(&self, statuses: &[(String, StatusResponse)]) -> String {
        if self.format == OutputFormat::Json {
            return json::line(Vec::from_iter(statuses.iter().map(status_json)));
        }

        statuses
            .iter()
            .map(|(endpoint, status)| status_text(endpoint, status))
            .collect::<Vec<_>>()
            .join("\n")
    }
}

/// Returns the size of the events that the source didn't have to send.
fn saved_bytes(status: &StatusResponse) -> u64 {
    status.sent_bytes.saturating_sub(status.copied_bytes)
}

fn status_text(endpoint: &str, status: &StatusResponse) -> String {
    let saved = size(saved_bytes(status));
    let sent = size(status.sent_bytes);
    let copied = size(status.copied_bytes);

    // While a relay isn't connected to its source, the known lag is only a lower bound.
    let lag_qualifier = if matches!(status.state(), State::Starting | State::Disconnected) {
        "at least "
    } else {
        ""
    };

    let lines = [
        ("Endpoint:", endpoint.to_owned()),
        ("State:", status.state().as_str_name().to_lowercase()),
        (
            "Revision:",
            status.header.unwrap_or_default().revision.to_string(),
        ),
        ("Watchers:", status.watchers.to_string()),
        ("Source:", status.source.join(",")),
        (
            "Lag:",
            format!(
                "{lag_qualifier}{} revisions, {} ms",
                status.lag_revisions, status.lag_ms
            ),
        ),
        (
            "Saved:",
            format!("{saved} since the start ({sent} sent to watchers, {copied} copied)"),
        ),
    ];
    lines
        .iter()
        .map(|(name, value)| format!("{name:<10}{value}\n"))
        .collect()
}

#[derive(Serialize)]
struct StatusJson<'a> {
    endpoint: &'a str,
    state: String,
    source: &'a [String],
    revision: i64,
    source_revision: i64,
    lag_revisions: u64,
    lag_ms: u64,
    watchers: u64,
    copied_bytes: u64,
    sent_bytes: u64,
    saved_bytes: u64,
}

fn status_json((endpoint, status): &(String, StatusResponse)) -> StatusJson<'_> {
    StatusJson {
        endpoint,
        state: status.state().as_str_name().to_lowercase(),
        source: &status.source,
        revision: status.header.unwrap_or_default().revision,
        source_revision: status.source_revision,
        lag_revisions: status.lag_revisions,
        lag_ms: status.lag_ms,
        watchers: status.watchers,
        copied_bytes: status.copied_bytes,
        sent_bytes: status.sent_bytes,
        saved_bytes: saved_bytes(status),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lag_of_a_relay_without_its_source_is_a_lower_bound() {
        let text = |state: State| {
            status_text(
                "a:1",
                &StatusResponse {
                    state: state.into(),
                    ..Default::default()
                },
            )
        };
        assert!(text(State::Relaying).contains("Lag:      0 revisions"));
        assert!(text(State::Disconnected).contains("Lag:      at least 0 revisions"));
    }
}
