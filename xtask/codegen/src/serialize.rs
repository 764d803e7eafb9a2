//! Derives `Serialize` for the messages that `stentorctl -w json` prints, with the tags that their structs have in Go.

use prost_types::FileDescriptorSet;
use prost_types::field_descriptor_proto::{Label, Type};
use tonic_prost_build::Config;

/// Messages of etcd, which omit every empty field.
const ETCD: &[&str] = &[
    "AlarmMember",
    "AlarmResponse",
    "AuthRoleGetResponse",
    "AuthRoleListResponse",
    "AuthStatusResponse",
    "AuthUserGetResponse",
    "AuthUserListResponse",
    "DeleteRangeResponse",
    "DowngradeInfo",
    "Event",
    "HashKVResponse",
    "KeyValue",
    "LeaseRevokeResponse",
    "Member",
    "MemberAddResponse",
    "Permission",
    "PutResponse",
    "RangeResponse",
    "ResponseHeader",
    "ResponseOp",
    "StatusResponse",
    "TxnResponse",
];

/// Our own messages, with the fields that they omit if empty. Other fields are printed, except for missing messages.
const OWN: &[(&str, &[&str])] = &[
    ("Coverage", &["is_relay"]),
    ("CoveredMember", &["error", "truncated"]),
    (
        "PrefixUsage",
        &[
            "bytes_estimated",
            "stored_estimated",
            "history_estimated",
            "writes_estimated",
            "watchers_estimated",
        ],
    ),
    ("PromoteResponse", &[]),
    ("Stream", &["member_id", "matching"]),
    ("TopResponse", &["unexplained_bytes"]),
    ("Totals", &[]),
    (
        "Watcher",
        &[
            "member_id",
            "range_end",
            "prev_kv",
            "progress_notify",
            "fragment",
        ],
    ),
    ("WatchersResponse", &[]),
];

/// Adds the attributes. Paths have no leading dot, with which they would also match everything that is nested.
pub(crate) fn derive(descriptors: &FileDescriptorSet, prost: &mut Config) {
    let attribute = |text: &str| format!("#[cfg_attr(feature = \"serde\", {text})]");
    for file in &descriptors.file {
        for message in &file.message_type {
            let own = OWN.iter().find(|(name, _)| *name == message.name());
            let is_printed = match file.package() {
                "etcdserverpb" | "mvccpb" | "authpb" => ETCD.contains(&message.name()),
                "stentor.introspection.v1" | "stentor.relay.v1" => own.is_some(),
                _ => false,
            };
            if !is_printed {
                continue;
            }
            let path = format!("{}.{}", file.package(), message.name());
            prost.type_attribute(&path, attribute("derive(serde::Serialize)"));
            for field in message
                .field
                .iter()
                .filter(|field| field.oneof_index.is_none())
            {
                let name = field.name();
                let mut add = |option: &str| {
                    prost.field_attribute(
                        format!("{path}.{name}"),
                        attribute(&format!("serde({option})")),
                    );
                };
                if name.contains(char::is_uppercase) {
                    add(&format!("rename = {name:?}"));
                }
                if field.r#type() == Type::Bytes {
                    add(r#"serialize_with = "crate::serialize::base64""#);
                }
                if field.type_name().ends_with(".WatcherState") {
                    add(r#"serialize_with = "crate::serialize::watcher_state""#);
                }
                let is_optional =
                    field.r#type() == Type::Message && field.label() != Label::Repeated;
                if is_optional || own.is_none_or(|(_, omitted)| omitted.contains(&name)) {
                    add(r#"skip_serializing_if = "crate::serialize::is_empty""#);
                }
            }
        }
    }
    // In Go, a oneof is a field without a tag.
    let oneof = "etcdserverpb.ResponseOp.response";
    prost.field_attribute(oneof, attribute(r#"serde(rename = "Response")"#));
    prost.type_attribute(
        oneof,
        attribute(r#"derive(serde::Serialize), serde(rename_all = "snake_case")"#),
    );
}
