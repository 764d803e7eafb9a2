//! Writes server-sent events. Each has a name, and one line of JSON.

use stentor_proto::json::to_json::{base64, string};
use tonic::Status;

use super::follower::{ResetCause, Update};
use super::query::Encoding;
use crate::api::http::gateway::error;

/// Browsers hide comments and events without data from scripts, which then couldn't tell silence from a dead server.
pub(super) const HEARTBEAT: &[u8] = b"event: heartbeat\ndata: {}\n\n";

/// Appends the event for an update.
pub(super) fn update(update: &Update, encoding: Encoding, to: &mut Vec<u8>) {
    let rest = match update {
        Update::Reset(cause, position) => {
            to.extend_from_slice(b"event: reset\ndata: {");
            format!(r#""cause":"{}","position":"{position}""#, name(*cause))
        }
        Update::Put(pair) => {
            to.extend_from_slice(b"event: put\ndata: {");
            member("key", pair.key(), encoding, to);
            to.push(b',');
            member("value", pair.value(), encoding, to);
            format!(
                r#","version":{},"revision":{}"#,
                pair.version(),
                pair.mod_revision()
            )
        }
        Update::Delete(pair) => {
            to.extend_from_slice(b"event: delete\ndata: {");
            member("key", pair.key(), encoding, to);
            format!(r#","revision":{}"#, pair.mod_revision())
        }
        Update::Gap { after } => format!("event: gap\ndata: {{\"after\":{after}"),
        Update::Checkpoint(position) => {
            format!("event: checkpoint\ndata: {{\"position\":\"{position}\"")
        }
        Update::Synced(position) => {
            let revision = position.revision();
            format!("event: synced\nid: {position}\ndata: {{\"revision\":{revision}")
        }
    };
    to.extend_from_slice(rest.as_bytes());
    to.extend_from_slice(b"}\n\n");
}

/// Appends the last event of a stream that has failed.
pub(super) fn failure(status: &Status, to: &mut Vec<u8>) {
    let event = format!("event: error\ndata: {}\n\n", error::json(status));
    to.extend_from_slice(event.as_bytes());
}

fn name(cause: ResetCause) -> &'static str {
    match cause {
        ResetCause::NoPosition => "no_position",
        ResetCause::Compacted => "compacted",
        ResetCause::HistoryReset => "history_reset",
    }
}

/// Appends bytes as a member of an object. Bytes that are not text are in base64, under a name that says so.
fn member(name: &str, bytes: &[u8], encoding: Encoding, to: &mut Vec<u8>) {
    let (suffix, text) = match (encoding, str::from_utf8(bytes)) {
        (Encoding::Text, Ok(text)) => ("", Some(text)),
        (Encoding::Text, Err(_)) => ("_base64", None),
        (Encoding::Base64, _) => ("", None),
    };
    to.extend_from_slice(format!("\"{name}{suffix}\":").as_bytes());
    match text {
        Some(text) => string(text, to),
        None => base64(bytes, to),
    }
}
