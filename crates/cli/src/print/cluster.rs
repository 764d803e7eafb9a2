//! Formats responses about endpoints and alarms.

use std::collections::BTreeMap;

use serde::Serialize;
use stentor_proto::etcdserverpb::{
    AlarmMember, AlarmResponse, AlarmType, HashKvResponse, StatusResponse,
};

use super::fields::FieldWriter;
use super::{OutputFormat, Printer, line};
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
    match AlarmType::try_from(alarm.alarm) {
        Ok(known) => known.as_str_name().to_owned(),
        Err(_) => alarm.alarm.to_string(),
    }
}

impl Printer {
    pub(crate) fn alarms(&self, response: &AlarmResponse) -> Vec<u8> {
        self.response(
            response,
            |f| alarm_fields(response, f),
            || response.alarms.iter().flat_map(alarm_line).collect(),
        )
    }

    pub(crate) fn status(&self, responses: &[PerEndpoint<StatusResponse>]) -> Vec<u8> {
        match self.format {
            OutputFormat::Json => per_endpoint_json(responses, "Status"),
            OutputFormat::Fields => self.fields(|f| {
                for status in responses {
                    status_fields(status, f);
                }
            }),
            _ => self.rows(STATUS_COLUMNS, responses.iter().map(status_cells)),
        }
    }

    pub(crate) fn hashes(&self, responses: &[PerEndpoint<HashKvResponse>]) -> Vec<u8> {
        match self.format {
            OutputFormat::Json => per_endpoint_json(responses, "HashKV"),
            OutputFormat::Fields => self.fields(|f| {
                for (endpoint, response) in responses {
                    f.header(response.header);
                    f.quoted("Endpoint", endpoint);
                    f.field("Hash", response.hash);
                    f.field("HashRevision", response.hash_revision);
                    f.blank();
                }
            }),
            _ => self.rows(
                &["endpoint", "hash", "hash revision"],
                responses.iter().map(hash_cells),
            ),
        }
    }

    pub(crate) fn health(&self, probes: &[Health]) -> Vec<u8> {
        match self.format {
            OutputFormat::Json => json::line(probes).into(),
            OutputFormat::Fields => self.fields(|f| {
                for probe in probes {
                    f.quoted("Endpoint", &probe.endpoint);
                    f.field("Health", probe.health);
                    f.field("Took", &probe.took);
                    f.field("Error", &probe.error);
                    f.blank();
                }
            }),
            OutputFormat::Table => self.rows(
                &["endpoint", "health", "took", "error"],
                probes.iter().map(health_cells),
            ),
            // Unhealthy endpoints are printed to standard error.
            _ => probes
                .iter()
                .filter(|probe| probe.health)
                .flat_map(healthy_line)
                .collect(),
        }
    }
}

fn alarm_fields(response: &AlarmResponse, f: &mut FieldWriter) {
    f.header(response.header);
    for alarm in &response.alarms {
        f.id("MemberID", alarm.member_id);
        f.field("AlarmType", alarm_name(alarm));
        f.blank();
    }
}

fn alarm_line(alarm: &AlarmMember) -> Vec<u8> {
    let name = alarm_name(alarm);
    line(format_args!("memberID:{} alarm:{name} ", alarm.member_id))
}

fn hash_cells((endpoint, response): &PerEndpoint<HashKvResponse>) -> Vec<String> {
    vec![
        endpoint.clone(),
        response.hash.to_string(),
        response.hash_revision.to_string(),
    ]
}

fn health_cells(probe: &Health) -> Vec<String> {
    vec![
        probe.endpoint.clone(),
        probe.health.to_string(),
        probe.took.clone(),
        probe.error.clone(),
    ]
}

fn healthy_line(Health { endpoint, took, .. }: &Health) -> Vec<u8> {
    line(format_args!(
        "{endpoint} is healthy: successfully committed proposal: took = {took}"
    ))
}

/// Formats each endpoint with its response in a field called `name`. Like Go, prints `null` for an empty list.
fn per_endpoint_json(responses: &[PerEndpoint<impl Serialize>], name: &str) -> Vec<u8> {
    #[derive(Serialize)]
    struct EndpointJson<'a, T> {
        #[serde(rename = "Endpoint")]
        endpoint: &'a str,
        #[serde(flatten)]
        response: BTreeMap<&'a str, T>,
    }

    let entries: Vec<_> = responses
        .iter()
        .map(|(endpoint, response)| EndpointJson {
            endpoint,
            response: [(name, response)].into(),
        })
        .collect();
    json::line((!responses.is_empty()).then_some(entries)).into()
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

fn status_cells((endpoint, response): &PerEndpoint<StatusResponse>) -> Vec<String> {
    let id = response.header.unwrap_or_default().member_id;
    let downgrade = response.downgrade_info.clone().unwrap_or_default();

    vec![
        endpoint.clone(),
        format!("{id:x}"),
        response.version.clone(),
        response.storage_version.clone(),
        size(response.db_size),
        size(response.db_size_in_use),
        percentage_not_in_use(response.db_size, response.db_size_in_use),
        size(response.db_size_quota),
        (response.leader == id).to_string(),
        response.is_learner.to_string(),
        response.raft_term.to_string(),
        response.raft_index.to_string(),
        response.raft_applied_index.to_string(),
        response.errors.join(", "),
        downgrade.target_version,
        downgrade.enabled.to_string(),
    ]
}

fn percentage_not_in_use(size: i64, in_use: i64) -> String {
    // The used share is rounded down, so the result is rounded up.
    let used = in_use.saturating_mul(100).checked_div(size).unwrap_or(100);
    format!("{}%", 100 - used)
}

fn status_fields((endpoint, response): &PerEndpoint<StatusResponse>, f: &mut FieldWriter) {
    let downgrade = response.downgrade_info.clone().unwrap_or_default();

    f.header(response.header);
    f.quoted("Version", &response.version);
    f.quoted("StorageVersion", &response.storage_version);
    f.field("DBSize", response.db_size);
    f.field("DBSizeInUse", response.db_size_in_use);
    f.field("DBSizeQuota", response.db_size_quota);
    // Print this id in decimal even with --hex, like etcdctl.
    f.field("Leader", response.leader);
    f.field("IsLearner", response.is_learner);
    f.field("RaftIndex", response.raft_index);
    f.field("RaftAppliedIndex", response.raft_applied_index);
    f.field("Errors", format_args!("[{}]", response.errors.join(" ")));
    f.quoted("Endpoint", endpoint);
    f.quoted("DowngradeTargetVersion", &downgrade.target_version);
    f.field("DowngradeEnabled", downgrade.enabled);
    f.blank();
}
