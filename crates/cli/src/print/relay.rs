//! Output of the `relay` commands.

use serde::Serialize;
use stentor_proto::relaypb::status_response::State;
use stentor_proto::relaypb::{PromoteResponse, StatusResponse};

use super::{Format, Printer, size};
use crate::json;

impl Printer {
    /// Formats the status of each endpoint.
    pub(crate) fn relays(&self, all: &[(String, StatusResponse)]) -> String {
        if self.format == Format::Json {
            return json::line(Vec::from_iter(all.iter().map(status_json)));
        }
        all.iter().map(|(endpoint, status)| status_text(endpoint, status)).collect::<Vec<_>>().join("\n")
    }

    /// Formats the result of a promotion.
    pub(crate) fn promotion(&self, response: &PromoteResponse, is_dry_run: bool) -> String {
        if self.format == Format::Json {
            let response = PromoteResponse { header: None, ..response.clone() };
            return json::line(PromotionJson { dry_run: is_dry_run, response });
        }
        let PromoteResponse { revision, fence_id, keys, leases, users, roles, pause_ms, .. } = response;
        if response.already_promoted {
            return format!("Already promoted at revision {revision}\n");
        }
        let contents =
            format!("at revision {revision} (keys: {keys}, leases: {leases}, users: {users}, roles: {roles})");
        let summary = match (is_dry_run, response.forced) {
            (true, true) => format!("Would promote without the source {contents}\n"),
            (true, false) => {
                format!("The copy matches the source\nWould make the source refuse writes, and promote {contents}\n")
            }
            (false, true) => {
                format!("Promoted without the source {contents}\nRevisions continue at {}\n", response.lineage_revision)
            }
            (false, false) => format!(
                "Promoted {contents}\nWrites paused for {pause_ms} ms\n\
                 The source refuses writes: it has a CORRUPT alarm with the member ID {fence_id}\n"
            ),
        };
        let clients = response.source_clients.iter().map(|client| format!("Still at the source: {client}\n"));
        let warnings = response.warnings.iter().map(|warning| format!("Warning: {warning}\n"));
        [summary].into_iter().chain(clients).chain(warnings).collect()
    }

    /// Formats the result of `relay detach`.
    pub(crate) fn detached(&self, leases: u64) -> String {
        match self.format {
            Format::Json => json::line(serde_json::json!({ "leases": leases })),
            _ => format!("Detached from the source: {leases} inherited leases expire unless they are renewed here\n"),
        }
    }
}

/// Returns the size of the events that the source didn't have to send.
fn saved_bytes(status: &StatusResponse) -> u64 {
    if status.state() == State::Promoted { 0 } else { status.sent_bytes.saturating_sub(status.copied_bytes) }
}

fn status_text(endpoint: &str, status: &StatusResponse) -> String {
    let mut lines = vec![
        ("Endpoint:", endpoint.to_owned()),
        ("State:", status.state().as_str_name().to_lowercase()),
        ("Revision:", status.header.unwrap_or_default().revision.to_string()),
        ("Watchers:", status.watchers.to_string()),
    ];
    if status.state() == State::Promoted {
        lines.push(("Promoted:", format!("at revision {}", status.source_revision)));
        if status.inherited_leases > 0 {
            let advice = "they expire after the source's, or after `stentorctl relay detach`";
            lines.push(("Leases:", format!("{} inherited: {advice}", status.inherited_leases)));
        }
    } else {
        let [saved, sent, copied] = [saved_bytes(status), status.sent_bytes, status.copied_bytes].map(size);
        // Without its source, a relay can't know how many revisions it lacks.
        let bound = if matches!(status.state(), State::Starting | State::Disconnected) { "at least " } else { "" };
        lines.extend([
            ("Source:", status.source.join(",")),
            ("Lag:", format!("{bound}{} revisions, {} ms", status.lag_revisions, status.lag_ms)),
            ("Saved:", format!("{saved} since the start ({sent} sent to watchers, {copied} copied)")),
        ]);
    }
    lines.iter().map(|(name, value)| format!("{name:<10}{value}\n")).collect()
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
    inherited_leases: u64,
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
        inherited_leases: status.inherited_leases,
        copied_bytes: status.copied_bytes,
        sent_bytes: status.sent_bytes,
        saved_bytes: saved_bytes(status),
    }
}

#[derive(Serialize)]
struct PromotionJson {
    dry_run: bool,
    #[serde(flatten)]
    response: PromoteResponse,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lag_of_a_relay_without_its_source_is_a_lower_bound() {
        let text = |state: State| status_text("a:1", &StatusResponse { state: state.into(), ..Default::default() });
        assert!(text(State::Relaying).contains("Lag:      0 revisions"));
        assert!(text(State::Disconnected).contains("Lag:      at least 0 revisions"));
    }
}
