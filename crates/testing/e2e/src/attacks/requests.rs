//! Requests for each method, written in JSON, and the data that makes them expensive.

use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto};
use stentor_harness::requests::put;
use stentor_harness::settings::quick_or_full;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::lease_client::LeaseClient;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, PutRequest, RequestOp, TxnRequest,
};
use stentor_proto::grpc::{GrpcMethod, framing};
use tonic::transport::Channel;

use super::endpoints::DESCRIPTORS;

/// Number of values of 640 KiB below `large/`.
const LARGE_VALUES: usize = 8;
/// Revision that deletes all of them, before they are written again.
pub(super) const LARGE_REVISION: usize = LARGE_VALUES + 2;
/// A short text that is also valid base64. As a key, it sorts after all keys of the data, as do long texts of `x`.
const SHORT: &str = "wwww";

/// Writes the data: large values, a large revision, and many small keys with the leases 1 and 2.
pub async fn fill(channel: Channel) {
    let mut kv = KvClient::new(channel.clone());
    put_large_values(&mut kv).await;

    let all = DeleteRangeRequest {
        key: "large/".into(),
        range_end: "large0".into(),
        prev_kv: false,
    };
    let deleted = kv.delete_range(all).await.unwrap().into_inner();
    assert_eq!(deleted.header.unwrap().revision, LARGE_REVISION as i64);
    put_large_values(&mut kv).await;

    put_leased_keys(&channel, 1, "many", quick_or_full(40, 470)).await;
    put_leased_keys(&channel, 2, "doomed", quick_or_full(10, 200)).await;
}

async fn put_large_values(kv: &mut KvClient<Channel>) {
    for n in 0..LARGE_VALUES {
        let request = put(&format!("large/{n}"), vec![b'v'; 640 << 10]);
        kv.put(request).await.unwrap();
    }
}

/// Grants a lease, and attaches batches of 128 small keys to it.
async fn put_leased_keys(channel: &Channel, lease: i64, prefix: &str, batches: usize) {
    let grant = LeaseGrantRequest {
        id: lease,
        ttl: 3600,
    };
    let mut leases = LeaseClient::new(channel.clone());
    leases.lease_grant(grant).await.unwrap();

    let mut kv = KvClient::new(channel.clone());
    for batch in 0..batches {
        let mut txn = TxnRequest::default();
        for n in 0..128 {
            let put = PutRequest {
                lease,
                ..put(&format!("{prefix}/{batch}/{n}"), "v")
            };
            txn.success.push(RequestOp {
                request: Some(Request::RequestPut(put)),
            });
        }
        kv.txn(txn).await.unwrap();
    }
}

/// A request that makes a method work as hard as it can.
pub(super) struct Expensive {
    pub(super) json: String,
    pub(super) cost: Cost,
}

impl Expensive {
    /// Creates a request from the fields of its JSON object.
    fn new(cost: Cost, fields: &str) -> Expensive {
        Expensive {
            json: format!("{{{fields}}}"),
            cost,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Cost {
    /// A large response.
    Response,
    /// Much work, and a small response.
    Work,
    /// Much work on the apply path, for which other writes wait.
    Apply,
    /// Little work, or a request that can't succeed each time.
    Other,
}

/// Returns the most expensive requests of a method.
pub(super) fn expensive(method: &GrpcMethod) -> Vec<Expensive> {
    let large = range_fields("large");
    let many = range_fields("many");
    let one = base64("large/0");

    let service = method.service.rsplit('.').next().unwrap();
    let (cost, fields) = match (service, method.name) {
        ("KV", "Txn") => return expensive_txns(&large, &many),
        ("KV", "Range") => (
            Cost::Response,
            format!(r#"{large},"sort_target":"VALUE","sort_order":"DESCEND""#),
        ),
        ("KV", "RangeStream") => (Cost::Response, large),
        ("KV", "Put") => (
            Cost::Work,
            format!(r#""key":{one},"ignore_value":true,"prev_kv":true"#),
        ),
        ("KV", "DeleteRange") => (
            Cost::Apply,
            format!(r#"{},"prev_kv":true"#, range_fields("doomed")),
        ),
        ("KV", "Compact") => (Cost::Other, r#""revision":2,"physical":true"#.to_owned()),
        ("Watch", _) => (
            Cost::Response,
            format!(
                r#""create_request":{{{large},"start_revision":{LARGE_REVISION},"prev_kv":true}}"#
            ),
        ),
        ("Lease", "LeaseRevoke") => (Cost::Other, r#""ID":2"#.to_owned()),
        ("Lease", "LeaseTimeToLive" | "LeaseKeepAlive") => {
            (Cost::Work, r#""ID":1,"keys":true"#.to_owned())
        }
        ("Maintenance", "Snapshot") => (Cost::Response, String::new()),
        ("Maintenance", "Hash" | "HashKV" | "Defragment") => (Cost::Work, String::new()),
        ("Auth", "Authenticate") => (
            Cost::Other,
            r#""name":"root","password":"wrong""#.to_owned(),
        ),
        // Every key below the name counts as a client in the queue.
        ("Lock", "Lock") | ("Election", "Campaign") => {
            (Cost::Other, format!(r#""name":{}"#, base64("many")))
        }
        ("Election", "Leader" | "Observe") => {
            (Cost::Response, format!(r#""name":{}"#, base64("large")))
        }
        ("Introspection", "Top") => (Cost::Work, r#""exact":true"#.to_owned()),
        ("History", "Versions") => (Cost::Response, format!(r#""key":{one}"#)),
        ("History", "RangeAt") => (Cost::Response, large),
        ("History", "Diff") => (
            Cost::Response,
            format!(r#"{large},"from":{{"revision":{LARGE_REVISION}}}"#),
        ),
        ("History", "Changes") => {
            return vec![
                Expensive::new(
                    Cost::Response,
                    &format!(r#"{large},"start":{{"revision":3}},"prev_kv":true"#),
                ),
                Expensive::new(
                    Cost::Work,
                    &format!(r#"{many},"newest_first":true,"limit":1"#),
                ),
            ];
        }
        ("History", "Browse") => (
            Cost::Work,
            format!(r#""prefix":{},"limit":100000"#, base64("many/")),
        ),
        ("History", "Search") => (
            Cost::Work,
            format!(r#"{large},"text":"{SHORT}","in_values":true"#),
        ),
        ("Introspection", "Queues") => (Cost::Work, String::new()),
        ("Introspection", "ReadAccess") => {
            let ranges = vec![format!("{{{many}}}"); 128];
            (Cost::Other, format!(r#""ranges":[{}]"#, ranges.join(",")))
        }
        // One request of these methods costs as much as another.
        ("Auth" | "Cluster" | "Freeze" | "Relay" | "Health" | "ServerReflection", _)
        | ("Lease", "LeaseGrant" | "LeaseLeases")
        | ("Maintenance", "Alarm" | "Status" | "MoveLeader" | "Downgrade")
        | ("Lock", "Unlock")
        | ("Election", "Proclaim" | "Resign")
        | (
            "Introspection",
            "Watchers" | "Clients" | "Replication" | "Diagnostics" | "Leases" | "Origin" | "Epochs",
        )
        | ("History", "Resolve") => {
            return vec![Expensive {
                json: plain(method.path),
                cost: Cost::Other,
            }];
        }
        _ => panic!("add the most expensive request of {} here", method.path),
    };

    vec![Expensive::new(cost, &fields)]
}

/// Returns a transaction that compares the range `many`, and one that reads the range `large`.
fn expensive_txns(large: &str, many: &str) -> Vec<Expensive> {
    let write = format!(r#"{{"request_put":{{"key":"{SHORT}"}}}}"#);

    let compare = format!(r#"{{{many},"target":"MOD","result":"GREATER","mod_revision":1}}"#);
    let compares = vec![compare; 16].join(",");
    let comparing = format!(r#""compare":[{compares}],"success":[{write}]"#);

    // The write makes a relay forward this transaction.
    let reading = format!(r#""success":[{write},{{"request_range":{{{large}}}}}]"#);

    vec![
        Expensive::new(Cost::Apply, &comparing),
        Expensive::new(Cost::Response, &reading),
    ]
}

/// Returns the JSON fields that select all keys below `name/`.
fn range_fields(name: &str) -> String {
    let key = base64(&format!("{name}/"));
    let range_end = base64(&format!("{name}0"));
    format!(r#""key":{key},"range_end":{range_end}"#)
}

/// Returns a small request for the method at `path`.
pub(super) fn plain(path: &str) -> String {
    match input_type(path) {
        Some(_) => with_text(path, SHORT)
            .into_iter()
            .next()
            .unwrap_or_else(|| "{}".to_owned()),
        None => "etcdserverpb.KV".to_owned(),
    }
}

/// Returns one request for each field of text or bytes, at any depth, in which this field has the value `text`.
pub(super) fn with_text(path: &str, text: &str) -> Vec<String> {
    let Some(input) = input_type(path) else {
        return vec![text.to_owned()];
    };
    templates(&[input])
        .iter()
        .map(|template| template.replace('@', text))
        .collect()
}

/// Returns the name of a method's request, unless the method is one of gRPC itself.
fn input_type(path: &str) -> Option<&'static str> {
    DESCRIPTORS.file.iter().find_map(|file| {
        let (service, name) = path
            .strip_prefix(&format!("/{}.", file.package()))?
            .split_once('/')?;
        let service = file.service.iter().find(|known| known.name() == service)?;
        Some(
            service
                .method
                .iter()
                .find(|method| method.name() == name)?
                .input_type(),
        )
    })
}

/// Finds a message by its full name, which begins with a dot.
fn message_type(full_name: &str) -> Option<&'static DescriptorProto> {
    let (scope, name) = full_name.rsplit_once('.')?;
    if let Some(outer) = message_type(scope) {
        return outer
            .nested_type
            .iter()
            .find(|message| message.name() == name);
    }

    DESCRIPTORS
        .file
        .iter()
        .filter(|file| scope.strip_prefix('.') == Some(file.package()))
        .flat_map(|file| &file.message_type)
        .find(|message| message.name() == name)
}

/// Returns objects of the last of these nested types, each of which has `@` in another field.
fn templates(types: &[&str]) -> Vec<String> {
    let fields = &message_type(types.last().unwrap()).unwrap().field;
    let mut all = Vec::new();
    for field in fields {
        let values = match field.r#type() {
            _ if is_text(field) => vec![r#""@""#.to_owned()],
            Type::Message if !types.contains(&field.type_name()) => {
                templates(&[types, &[field.type_name()]].concat())
            }
            _ => continue,
        };

        let others: String = fields
            .iter()
            .filter(|other| *other != field && is_needed(other))
            .map(|other| field_json(other, &format!(r#""{SHORT}""#)) + ",")
            .collect();
        for value in values {
            all.push(format!("{{{others}{}}}", field_json(field, &value)));
        }
    }
    all
}

fn is_text(field: &FieldDescriptorProto) -> bool {
    matches!(field.r#type(), Type::String | Type::Bytes)
}

/// Returns whether a field must have a text, so that the request isn't refused before its long text is used.
fn is_needed(field: &FieldDescriptorProto) -> bool {
    is_text(field)
        && field.oneof_index.is_none()
        && !["range_end", "hashedPassword"].contains(&field.name())
}

/// Returns `"name":value`, with the value in an array if the field is repeated.
fn field_json(field: &FieldDescriptorProto, value: &str) -> String {
    match field.label() {
        Label::Repeated => format!(r#""{}":[{value}]"#, field.name()),
        _ => format!(r#""{}":{value}"#, field.name()),
    }
}

/// Converts a request to protobuf. Requests for gRPC's own methods aren't JSON, but the name of a service.
pub(super) fn message(path: &str, json: &str) -> Vec<u8> {
    let mut message = Vec::new();
    if let Some(method) = stentor_proto::json::schema::MethodSchema::at(path) {
        stentor_proto::json::from_json::convert(method.input, json.as_bytes(), &mut message)
            .unwrap();
    } else {
        let field = if path.starts_with("/grpc.health.") {
            1
        } else {
            4
        };
        prost::encoding::string::encode(field, &json.to_owned(), &mut message);
    }
    message
}

/// Puts the prefix before a message.
pub(super) fn framed(message: &[u8]) -> Vec<u8> {
    [&framing::Prefix::encode(message.len() as u32), message].concat()
}

/// Returns the JSON of a field of bytes.
pub fn base64(text: &str) -> String {
    let mut json = Vec::new();
    stentor_proto::json::to_json::base64(text.as_bytes(), &mut json);
    String::from_utf8(json).unwrap()
}
