//! Formats history for programs.

use std::time::{SystemTime, UNIX_EPOCH};

use stentor_client::history::{Difference, RestorePlan, Stamp, Version};
use stentor_client::{KeyValue, LeaseId, Revision};
use stentor_proto::mvccpb;

use crate::json::{Json, Object};
use crate::print::message;

/// Converts a pair back to the message of the protocol.
pub(crate) fn pair_message(kv: &KeyValue) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: kv.key().clone(),
        value: kv.value().clone(),
        create_revision: kv.create_revision().get(),
        mod_revision: kv.mod_revision().get(),
        version: i64::try_from(kv.version()).unwrap_or(i64::MAX),
        lease: kv.lease().map_or(0, LeaseId::get),
    }
}

pub(crate) fn versions_json(versions: &[Version], more: bool, oldest: Stamp) -> Object {
    let versions = Json::List(versions.iter().map(version).collect());
    Object::default().with("versions", versions).with_some("more", Json::Bool(more)).with("oldest", stamp(oldest))
}

pub(crate) fn diff_json(from: Stamp, to: Stamp, found: &[Difference]) -> Object {
    Object::default().with("from", stamp(from)).with("to", stamp(to)).with("differences", differences(found))
}

/// `revision` is that of the last transaction, if the plan was applied completely.
pub(crate) fn restore_json(plan: &RestorePlan, revision: Option<Revision>) -> Object {
    diff_json(plan.base(), plan.target(), plan.changes())
        .with("skipped", differences(plan.skipped()))
        .with("applied", Json::Uint(plan.applied() as u64))
        .with_some("revision", Json::Int(revision.map_or(0, Revision::get)))
}

fn differences(differences: &[Difference]) -> Json {
    let json = |difference: &Difference| {
        let change = match difference {
            Difference::Added(_) => "added",
            Difference::Changed { .. } => "changed",
            Difference::Removed { .. } => "removed",
        };
        Object::default()
            .with("key", Json::base64(difference.key()))
            .with("change", Json::str(change))
            .with_some("before", difference.before().map_or(Json::Null, version))
            .with_some("after", difference.after().map_or(Json::Null, version))
            .with_some("deletion", difference.deletion().map_or(Json::Null, version))
            .into()
    };
    Json::List(differences.iter().map(json).collect())
}

fn version(version: &Version) -> Json {
    Object::default()
        .with("kv", message::pair(&pair_message(&version.kv)))
        .with_some("deleted", Json::Bool(version.deleted))
        .with_some("unix_ms", unix_ms(version.time))
        .with_some("user", version.user.as_ref().map_or(Json::Null, Json::str))
        .into()
}

fn stamp(stamp: Stamp) -> Json {
    Object::default()
        .with("revision", Json::Int(stamp.revision.get()))
        .with_some("unix_ms", unix_ms(stamp.time))
        .with_some("unreliable", Json::Bool(!stamp.is_reliable))
        .into()
}

fn unix_ms(time: Option<SystemTime>) -> Json {
    let millis = time.and_then(|time| u64::try_from(time.duration_since(UNIX_EPOCH).ok()?.as_millis()).ok());
    millis.map_or(Json::Null, Json::Uint)
}
