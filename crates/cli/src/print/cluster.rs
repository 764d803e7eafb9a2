//! Formats responses about endpoints and alarms.

use std::collections::BTreeMap;

use serde::Serialize;
use stentor_proto::etcdserverpb::{
    AlarmMember, AlarmResponse, AlarmType, HashKvResponse, StatusResponse,
};

use super::fields::Fields;
use super::{Format, Printer, line};
use crate::{go, json};

/// An endpoint and its response.
type PerEndpoint<T> = (String, T);

/// Health of an endpoint.
#[derive(Serialize)]
pub(crate) struct Health {
    pub(crate) endpoint: String,
    pub(crate) health: bool,
    pub(crate) took: String,
    /// Reason why it is unhealthy.
    #[serde(skip_serializing_if = "json::is_empty")]
    pub(crate) error: String,
}

/// Returns the name of an alarm type.
pub(crate) fn alarm_name(alarm: &AlarmMember) -> String {
    AlarmType::try_from(alarm.alarm)
        .map_or_else(|_| alarm.alarm.to_string(), |a| a.as_str_name().to_owned())
}

impl Printer {
    pub(crate) fn alarms(&self, r: &AlarmResponse) -> Vec<u8> {
        let fields = |f: &mut Fields| {
            f.header(r.header);
            for alarm in &r.alarms {
                f.id("MemberID", alarm.member_id);
                f.field("AlarmType", alarm_name(alarm));
                f.blank();
            }
        };
        let one = |a: &AlarmMember| {
            line(format_args!(
                "memberID:{} alarm:{} ",
                a.member_id,
                alarm_name(a)
            ))
        };
        self.response(r, fields, || r.alarms.iter().flat_map(one).collect())
    }

    pub(crate) fn status(&self, all: &[PerEndpoint<StatusResponse>]) -> Vec<u8> {
        match self.format {
            Format::Json => per_endpoint_json(all, "Status"),
            Format::Fields => self.fields(|f| all.iter().for_each(|s| status_fields(s, f))),
            _ => self.rows(STATUS_COLUMNS, all.iter().map(status_cells)),
        }
    }

    pub(crate) fn hashes(&self, all: &[PerEndpoint<HashKvResponse>]) -> Vec<u8> {
        match self.format {
            Format::Json => per_endpoint_json(all, "HashKV"),
            Format::Fields => self.fields(|f| {
                for (endpoint, r) in all {
                    f.header(r.header);
                    f.quoted("Endpoint", endpoint);
                    f.field("Hash", r.hash);
                    f.field("HashRevision", r.hash_revision);
                    f.blank();
                }
            }),
            _ => self.rows(
                &["endpoint", "hash", "hash revision"],
                all.iter().map(|(endpoint, r)| {
                    vec![
                        endpoint.clone(),
                        r.hash.to_string(),
                        r.hash_revision.to_string(),
                    ]
                }),
            ),
        }
    }

    pub(crate) fn health(&self, all: &[Health]) -> Vec<u8> {
        match self.format {
            Format::Json => json::line(all).into(),
            Format::Fields => self.fields(|f| {
                for h in all {
                    f.quoted("Endpoint", &h.endpoint);
                    f.field("Health", h.health);
                    f.field("Took", &h.took);
                    f.field("Error", &h.error);
                    f.blank();
                }
            }),
            Format::Table => self.rows(
                &["endpoint", "health", "took", "error"],
                all.iter().map(|h| {
                    vec![
                        h.endpoint.clone(),
                        h.health.to_string(),
                        h.took.clone(),
                        h.error.clone(),
                    ]
                }),
            ),
            // Unhealthy endpoints are printed to standard error.
            _ => {
                let healthy = |Health { endpoint, took, .. }: &Health| {
                    line(format_args!(
                        "{endpoint} is healthy: successfully committed proposal: took = {took}"
                    ))
                };
                all.iter().filter(|h| h.health).flat_map(healthy).collect()
            }
        }
    }
}

/// Formats each response under `name`. Like Go, prints null if there is none.
fn per_endpoint_json(all: &[PerEndpoint<impl Serialize>], name: &str) -> Vec<u8> {
    #[derive(Serialize)]
    struct Entry<'a, T> {
        #[serde(rename = "Endpoint")]
        endpoint: &'a str,
        #[serde(flatten)]
        response: BTreeMap<&'a str, T>,
    }
    let entries: Vec<_> = all
        .iter()
        .map(|(endpoint, r)| Entry {
            endpoint,
            response: [(name, r)].into(),
        })
        .collect();
    json::line((!all.is_empty()).then_some(entries)).into()
}

const STATUS_COLUMNS: &[&str] = &[
    "endpoint",
    "ID",
    "version",
    "storage version",
    "db size",
    "in use",
    "percentage not in use",
    "quota",
    "is leader",
    "is learner",
    "raft term",
    "raft index",
    "raft applied index",
    "errors",
    "downgrade target version",
    "downgrade enabled",
];

fn size(bytes: i64) -> String {
    go::bytes(u64::try_from(bytes).unwrap_or(0))
}

fn status_cells((endpoint, r): &PerEndpoint<StatusResponse>) -> Vec<String> {
    let id = r.header.unwrap_or_default().member_id;
    let downgrade = r.downgrade_info.clone().unwrap_or_default();
    vec![
        endpoint.clone(),
        format!("{id:x}"),
        r.version.clone(),
        r.storage_version.clone(),
        size(r.db_size),
        size(r.db_size_in_use),
        percentage_not_in_use(r.db_size, r.db_size_in_use),
        size(r.db_size_quota),
        (r.leader == id).to_string(),
        r.is_learner.to_string(),
        r.raft_term.to_string(),
        r.raft_index.to_string(),
        r.raft_applied_index.to_string(),
        r.errors.join(", "),
        downgrade.target_version,
        downgrade.enabled.to_string(),
    ]
}

fn percentage_not_in_use(size: i64, in_use: i64) -> String {
    // Round up.
    let used = in_use.saturating_mul(100).checked_div(size).unwrap_or(100);
    format!("{}%", 100 - used)
}

fn status_fields((endpoint, r): &PerEndpoint<StatusResponse>, f: &mut Fields) {
    let downgrade = r.downgrade_info.clone().unwrap_or_default();
    f.header(r.header);
    f.quoted("Version", &r.version);
    f.quoted("StorageVersion", &r.storage_version);
    f.field("DBSize", r.db_size);
    f.field("DBSizeInUse", r.db_size_in_use);
    f.field("DBSizeQuota", r.db_size_quota);
    // Print this id in decimal even with --hex, like etcdctl.
    f.field("Leader", r.leader);
    f.field("IsLearner", r.is_learner);
    f.field("RaftIndex", r.raft_index);
    f.field("RaftAppliedIndex", r.raft_applied_index);
    f.field("Errors", format_args!("[{}]", r.errors.join(" ")));
    f.quoted("Endpoint", endpoint);
    f.quoted("DowngradeTargetVersion", &downgrade.target_version);
    f.field("DowngradeEnabled", downgrade.enabled);
    f.blank();
}
