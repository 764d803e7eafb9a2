//! Output of the `relay` commands.

use stentor_proto::relaypb::status_response::State;
use stentor_proto::relaypb::{PromoteResponse, StatusResponse};

use super::{Format, Printer, size};
use crate::json::{Json, Object};

impl Printer {
    /// Formats the status of each endpoint.
    pub(crate) fn relays(&self, all: &[(String, StatusResponse)]) -> String {
        if self.format == Format::Json {
            return format!("{}\n", Json::List(all.iter().map(|(endpoint, s)| status_json(endpoint, s)).collect()));
        }
        all.iter().map(|(endpoint, status)| status_text(endpoint, status)).collect::<Vec<_>>().join("\n")
    }

    /// Formats the result of a promotion.
    pub(crate) fn promotion(&self, response: &PromoteResponse, is_dry_run: bool) -> String {
        if self.format == Format::Json {
            return format!("{}\n", promotion_json(response, is_dry_run));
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
            Format::Json => format!("{}\n", Json::Object(Object::default().with("leases", Json::Uint(leases)))),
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

fn status_json(endpoint: &str, status: &StatusResponse) -> Json {
    let object = Object::default()
        .with("endpoint", Json::str(endpoint))
        .with("state", Json::str(status.state().as_str_name().to_lowercase()))
        .with("source", Json::List(status.source.iter().map(Json::str).collect()))
        .with("revision", Json::Int(status.header.unwrap_or_default().revision))
        .with("source_revision", Json::Int(status.source_revision))
        .with("lag_revisions", Json::Uint(status.lag_revisions))
        .with("lag_ms", Json::Uint(status.lag_ms))
        .with("watchers", Json::Uint(status.watchers))
        .with("inherited_leases", Json::Uint(status.inherited_leases))
        .with("copied_bytes", Json::Uint(status.copied_bytes))
        .with("sent_bytes", Json::Uint(status.sent_bytes))
        .with("saved_bytes", Json::Uint(saved_bytes(status)));
    Json::Object(object)
}

fn promotion_json(response: &PromoteResponse, is_dry_run: bool) -> Json {
    let object = Object::default()
        .with("dry_run", Json::Bool(is_dry_run))
        .with("already_promoted", Json::Bool(response.already_promoted))
        .with("forced", Json::Bool(response.forced))
        .with("revision", Json::Int(response.revision))
        .with("lineage_revision", Json::Int(response.lineage_revision))
        .with("fence_id", Json::Uint(response.fence_id))
        .with("keys", Json::Uint(response.keys))
        .with("leases", Json::Uint(response.leases))
        .with("users", Json::Uint(response.users))
        .with("roles", Json::Uint(response.roles))
        .with("pause_ms", Json::Uint(response.pause_ms))
        .with("source_clients", Json::List(response.source_clients.iter().map(Json::str).collect()))
        .with("warnings", Json::List(response.warnings.iter().map(Json::str).collect()));
    Json::Object(object)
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
