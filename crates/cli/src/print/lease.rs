//! Formats responses about leases.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use prost::Message as _;
use serde::Serialize;
use stentor_proto::etcdserverpb::{
    LeaseGrantResponse, LeaseKeepAliveResponse, LeaseLeasesResponse, LeaseTimeToLiveResponse,
    ResponseHeader,
};

use super::fields::FieldWriter;
use super::{OutputFormat, Printer, line};
use crate::json;

/// A JSON object that has the header's fields at the top level, as in etcdctl's output for leases.
#[derive(Serialize)]
struct FlatJson<T> {
    #[serde(flatten)]
    header: Option<ResponseHeader>,
    #[serde(flatten)]
    rest: T,
}

/// A lease that was granted or renewed.
#[derive(Serialize)]
#[serde(rename_all = "UPPERCASE")]
struct Lifetime<'a> {
    id: i64,
    ttl: i64,
    #[serde(rename = "Error", skip_serializing_if = "json::is_empty")]
    error: Option<&'a str>,
}

#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
struct TimeToLive {
    id: i64,
    ttl: i64,
    granted_ttl: i64,
    keys: Option<Vec<String>>,
}

impl TimeToLive {
    fn of(response: &LeaseTimeToLiveResponse) -> TimeToLive {
        let keys = response.keys.iter().map(|key| BASE64_STANDARD.encode(key));
        TimeToLive {
            id: response.id,
            ttl: response.ttl,
            granted_ttl: response.granted_ttl,
            keys: (!response.keys.is_empty()).then(|| keys.collect()),
        }
    }
}

#[derive(Serialize)]
struct LeasesJson {
    leases: Vec<LeaseJson>,
}

#[derive(Serialize)]
struct LeaseJson {
    id: i64,
}

impl LeasesJson {
    fn of(response: &LeaseLeasesResponse) -> LeasesJson {
        let leases = response
            .leases
            .iter()
            .map(|lease| LeaseJson { id: lease.id });
        LeasesJson {
            leases: leases.collect(),
        }
    }
}

impl Printer {
    pub(crate) fn grant(&self, response: &LeaseGrantResponse) -> Vec<u8> {
        let simple_text = format!(
            "lease {:016x} granted with TTL({}s)",
            response.id, response.ttl
        );
        self.lifetime(
            response.header,
            &Lifetime {
                id: response.id,
                ttl: response.ttl,
                error: Some(&response.error),
            },
            &simple_text,
        )
    }

    pub(crate) fn keep_alive(&self, response: &LeaseKeepAliveResponse) -> Vec<u8> {
        let simple_text = format!(
            "lease {:016x} keepalived with TTL({})",
            response.id, response.ttl
        );
        self.lifetime(
            response.header,
            &Lifetime {
                id: response.id,
                ttl: response.ttl,
                error: None,
            },
            &simple_text,
        )
    }

    fn lifetime(
        &self,
        header: Option<ResponseHeader>,
        lease: &Lifetime<'_>,
        simple_text: &str,
    ) -> Vec<u8> {
        self.lease_response(
            header,
            || lease,
            line(simple_text),
            |f| {
                f.lease("ID", lease.id);
                f.field("TTL", lease.ttl);
            },
        )
    }

    pub(crate) fn time_to_live(
        &self,
        response: &LeaseTimeToLiveResponse,
        with_keys: bool,
    ) -> Vec<u8> {
        self.lease_response(
            response.header,
            || TimeToLive::of(response),
            simple_time_to_live(response, with_keys),
            |f| time_to_live_fields(response, f),
        )
    }

    pub(crate) fn leases(&self, response: &LeaseLeasesResponse) -> Vec<u8> {
        let mut simple_text = line(format_args!("found {} leases", response.leases.len()));
        for lease in &response.leases {
            simple_text.extend(line(format_args!("{:016x}", lease.id)));
        }

        self.lease_response(
            response.header,
            || LeasesJson::of(response),
            simple_text,
            |f| {
                for lease in &response.leases {
                    f.lease("ID", lease.id);
                }
            },
        )
    }

    /// Formats a response about leases like etcdctl: its JSON is flat, and its protobuf is only the header.
    fn lease_response<T: Serialize>(
        &self,
        header: Option<ResponseHeader>,
        json: impl FnOnce() -> T,
        simple_text: Vec<u8>,
        fields: impl FnOnce(&mut FieldWriter),
    ) -> Vec<u8> {
        match self.format {
            OutputFormat::Json => json::line(FlatJson {
                header,
                rest: json(),
            })
            .into(),
            OutputFormat::Fields => self.fields(|f| {
                f.header(header);
                fields(f);
            }),
            OutputFormat::Protobuf => header.unwrap_or_default().encode_to_vec(),
            OutputFormat::Simple | OutputFormat::Table => simple_text,
        }
    }
}

fn time_to_live_fields(response: &LeaseTimeToLiveResponse, f: &mut FieldWriter) {
    f.lease("ID", response.id);
    f.field("TTL", response.ttl);
    f.field("GrantedTTL", response.granted_ttl);
    for key in &response.keys {
        f.quoted("Key", key);
    }
}

fn simple_time_to_live(response: &LeaseTimeToLiveResponse, with_keys: bool) -> Vec<u8> {
    // Servers report an unknown lease with a TTL of -1.
    if response.granted_ttl == 0 && response.ttl == -1 {
        return line(format_args!("lease {:016x} already expired", response.id));
    }

    let mut out = format!(
        "lease {:016x} granted with TTL({}s), remaining({}s)",
        response.id, response.granted_ttl, response.ttl
    )
    .into_bytes();
    if with_keys {
        out.extend_from_slice(b", attached keys([");
        out.extend(response.keys.join(&b' '));
        out.extend_from_slice(b"])");
    }
    out.push(b'\n');
    out
}
