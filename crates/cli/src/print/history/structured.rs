//! Formats history for programs.

use bytes::Bytes;
use serde::Serialize;
use stentor_client::history::{ChangePlan, Difference, RestorePlan, Stamp, Version};
use stentor_client::{KeyValue, LeaseId, Revision};
use stentor_proto::mvccpb;

use super::change_name;
use crate::json;
use crate::moment::unix_ms;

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

#[derive(Serialize)]
struct VersionsJson {
    versions: Vec<VersionJson>,
    #[serde(skip_serializing_if = "json::is_empty")]
    more: bool,
    oldest: StampJson,
}

pub(crate) fn versions_json(versions: &[Version], more: bool, oldest: Stamp) -> String {
    json::line(VersionsJson {
        versions: versions.iter().map(version).collect(),
        more,
        oldest: stamp(oldest),
    })
}

#[derive(Serialize)]
struct DiffJson {
    from: StampJson,
    to: StampJson,
    differences: Vec<DifferenceJson>,
}

pub(crate) fn diff_json(from: Stamp, to: Stamp, differences: &[Difference]) -> impl Serialize {
    DiffJson {
        from: stamp(from),
        to: stamp(to),
        differences: differences.iter().map(difference).collect(),
    }
}

#[derive(Serialize)]
struct RestoreJson<D> {
    #[serde(flatten)]
    diff: D,
    skipped: Vec<DifferenceJson>,
    applied: usize,
    #[serde(skip_serializing_if = "json::is_empty")]
    revision: i64,
}

/// Formats a restore plan. `revision` is the revision of its last transaction, if the plan was applied completely.
pub(crate) fn restore_json(plan: &RestorePlan, revision: Option<Revision>) -> String {
    json::line(RestoreJson {
        diff: diff_json(plan.base(), plan.target(), plan.changes()),
        skipped: plan.skipped().iter().map(difference).collect(),
        applied: plan.applied(),
        revision: revision.map_or(0, Revision::get),
    })
}

#[derive(Serialize)]
struct PlanJson {
    differences: Vec<DifferenceJson>,
    skipped: Vec<DifferenceJson>,
    applied: usize,
    revisions: Vec<i64>,
}

/// Formats the plan of `apply`, with the revisions that it has written.
pub(crate) fn plan_json(plan: &ChangePlan, revisions: &[Revision], shows_values: bool) -> String {
    let convert = |change| {
        let mut converted = difference(change);
        if !shows_values {
            (converted.before, converted.after) = (None, None);
        }
        converted
    };

    json::line(PlanJson {
        differences: plan.changes().iter().map(convert).collect(),
        skipped: plan.skipped().iter().map(convert).collect(),
        applied: plan.applied(),
        revisions: revisions.iter().map(|revision| revision.get()).collect(),
    })
}

#[derive(Serialize)]
struct DifferenceJson {
    #[serde(serialize_with = "json::base64")]
    key: Bytes,
    change: &'static str,
    #[serde(skip_serializing_if = "json::is_empty")]
    before: Option<VersionJson>,
    #[serde(skip_serializing_if = "json::is_empty")]
    after: Option<VersionJson>,
    #[serde(skip_serializing_if = "json::is_empty")]
    deletion: Option<VersionJson>,
}

fn difference(difference: &Difference) -> DifferenceJson {
    DifferenceJson {
        key: difference.key().clone(),
        change: change_name(difference),
        before: difference.before().map(version),
        after: difference.after().map(version),
        deletion: difference.deletion().map(version),
    }
}

#[derive(PartialEq, Serialize)]
struct VersionJson {
    kv: mvccpb::KeyValue,
    #[serde(skip_serializing_if = "json::is_empty")]
    deleted: bool,
    #[serde(skip_serializing_if = "json::is_empty")]
    unix_ms: u64,
    #[serde(skip_serializing_if = "json::is_empty")]
    user: String,
}

fn version(version: &Version) -> VersionJson {
    VersionJson {
        kv: pair_message(&version.kv),
        deleted: version.deleted,
        unix_ms: version.time.map_or(0, unix_ms),
        user: version.user.clone().unwrap_or_default(),
    }
}

#[derive(Serialize)]
struct StampJson {
    revision: i64,
    #[serde(skip_serializing_if = "json::is_empty")]
    unix_ms: u64,
    #[serde(skip_serializing_if = "json::is_empty")]
    unreliable: bool,
}

fn stamp(stamp: Stamp) -> StampJson {
    StampJson {
        revision: stamp.revision.get(),
        unix_ms: stamp.time.map_or(0, unix_ms),
        unreliable: !stamp.is_reliable,
    }
}
