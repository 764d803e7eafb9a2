//! Formats watch responses.

use prost::Message as _;
use serde::Serialize;
use stentor_proto::etcdserverpb::{ResponseHeader, WatchResponse};
use stentor_proto::mvccpb::event::EventType;
use stentor_proto::mvccpb::{Event, KeyValue};

use super::{OutputFormat, Printer, line};
use crate::json;

/// Returns `PUT`, `DELETE`, or the number of an event type from a later protocol version.
pub(crate) fn event_type(event: &Event) -> String {
    match EventType::try_from(event.r#type) {
        Ok(known) => known.as_str_name().to_owned(),
        Err(_) => event.r#type.to_string(),
    }
}

/// An update of `watch --follow` that is not an event.
#[derive(Serialize)]
#[serde(
    tag = "Mark",
    rename_all = "lowercase",
    rename_all_fields = "PascalCase"
)]
pub(crate) enum FollowMark {
    Reset { cause: Option<String> },
    Gap { cause: String },
    Synced { position: String },
}

impl FollowMark {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            FollowMark::Reset { .. } => "reset",
            FollowMark::Gap { .. } => "gap",
            FollowMark::Synced { .. } => "synced",
        }
    }
}

impl Printer {
    /// Formats a [`FollowMark`] as a response without events, which scripts written for etcdctl skip. Only JSON can
    /// represent it, so other formats print nothing.
    pub(crate) fn mark(&self, mark: &FollowMark, revision: i64) -> String {
        if self.format != OutputFormat::Json {
            return String::new();
        }

        json::line(WatchJson {
            header: ResponseHeader {
                revision,
                ..Default::default()
            },
            mark: Some(mark),
            ..Default::default()
        })
    }

    pub(crate) fn watch(&self, response: &WatchResponse) -> Vec<u8> {
        match self.format {
            OutputFormat::Json => json::line(WatchJson {
                header: response.header.unwrap_or_default(),
                events: &response.events,
                compact_revision: response.compact_revision,
                canceled: response.canceled,
                created: response.created,
                mark: None,
            })
            .into(),
            OutputFormat::Fields => self.fields(|f| {
                f.header(response.header);
                for event in &response.events {
                    f.field("Type", event_type(event));
                    if let Some(kv) = &event.prev_kv {
                        f.pair("Prev", kv);
                    }
                    f.pair("", event.kv.as_ref().unwrap_or(&KeyValue::default()));
                }
            }),
            // Omit the watcher's id, which means nothing outside of this connection.
            OutputFormat::Protobuf => WatchResponse {
                watch_id: 0,
                ..response.clone()
            }
            .encode_to_vec(),
            OutputFormat::Simple | OutputFormat::Table => {
                response.events.iter().flat_map(|e| self.event(e)).collect()
            }
        }
    }

    fn event(&self, event: &Event) -> Vec<u8> {
        let pair = event.kv.clone().unwrap_or_default();
        [
            line(event_type(event)),
            self.pairs(event.prev_kv.as_slice()),
            self.pairs(&[pair]),
        ]
        .concat()
    }
}

#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct WatchJson<'a> {
    header: ResponseHeader,
    events: &'a [Event],
    compact_revision: i64,
    canceled: bool,
    created: bool,
    #[serde(flatten)]
    mark: Option<&'a FollowMark>,
}
