//! Formats responses about leases.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use prost::Message as _;
use serde::Serialize;
use stentor_proto::etcdserverpb::{
    LeaseGrantResponse, LeaseKeepAliveResponse, LeaseLeasesResponse, LeaseTimeToLiveResponse,
    ResponseHeader,
};

use super::fields::Fields;
use super::{Format, Printer, line};
use crate::json;

/// JSON with the fields of the header beside the others.
#[derive(Serialize)]
struct Flat<T> {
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

impl Printer {
    pub(crate) fn grant(&self, r: &LeaseGrantResponse) -> Vec<u8> {
        let simple = format!("lease {:016x} granted with TTL({}s)", r.id, r.ttl);
        self.lifetime(
            r.header,
            &Lifetime {
                id: r.id,
                ttl: r.ttl,
                error: Some(&r.error),
            },
            &simple,
        )
    }

    pub(crate) fn keep_alive(&self, r: &LeaseKeepAliveResponse) -> Vec<u8> {
        let simple = format!("lease {:016x} keepalived with TTL({})", r.id, r.ttl);
        self.lifetime(
            r.header,
            &Lifetime {
                id: r.id,
                ttl: r.ttl,
                error: None,
            },
            &simple,
        )
    }

    fn lifetime(
        &self,
        header: Option<ResponseHeader>,
        lease: &Lifetime<'_>,
        simple: &str,
    ) -> Vec<u8> {
        self.lease_response(
            header,
            || lease,
            line(simple),
            |f| {
                f.lease("ID", lease.id);
                f.field("TTL", lease.ttl);
            },
        )
    }

    pub(crate) fn time_to_live(&self, r: &LeaseTimeToLiveResponse, with_keys: bool) -> Vec<u8> {
        let json = || {
            let keys = (!r.keys.is_empty()).then(|| {
                r.keys
                    .iter()
                    .map(|key| BASE64_STANDARD.encode(key))
                    .collect()
            });
            TimeToLive {
                id: r.id,
                ttl: r.ttl,
                granted_ttl: r.granted_ttl,
                keys,
            }
        };
        let fields = |f: &mut Fields| {
            f.lease("ID", r.id);
            f.field("TTL", r.ttl);
            f.field("GrantedTTL", r.granted_ttl);
            r.keys.iter().for_each(|key| f.quoted("Key", key));
        };
        self.lease_response(r.header, json, simple_time_to_live(r, with_keys), fields)
    }

    pub(crate) fn leases(&self, r: &LeaseLeasesResponse) -> Vec<u8> {
        #[derive(Serialize)]
        struct Leases {
            leases: Vec<Lease>,
        }
        #[derive(Serialize)]
        struct Lease {
            id: i64,
        }
        let ids = || r.leases.iter().map(|lease| lease.id);
        let json = || Leases {
            leases: ids().map(|id| Lease { id }).collect(),
        };
        let mut simple = line(format_args!("found {} leases", r.leases.len()));
        simple.extend(ids().flat_map(|id| line(format_args!("{id:016x}"))));
        self.lease_response(r.header, json, simple, |f| {
            ids().for_each(|id| f.lease("ID", id))
        })
    }

    /// Formats a response about leases like etcdctl: its JSON is flat, and its protobuf is only the header.
    fn lease_response<T: Serialize>(
        &self,
        header: Option<ResponseHeader>,
        json: impl FnOnce() -> T,
        simple: Vec<u8>,
        fields: impl FnOnce(&mut Fields),
    ) -> Vec<u8> {
        match self.format {
            Format::Json => json::line(Flat {
                header,
                rest: json(),
            })
            .into(),
            Format::Fields => self.fields(|f| {
                f.header(header);
                fields(f);
            }),
            Format::Protobuf => header.unwrap_or_default().encode_to_vec(),
            Format::Simple | Format::Table => simple,
        }
    }
}

fn simple_time_to_live(r: &LeaseTimeToLiveResponse, with_keys: bool) -> Vec<u8> {
    if r.granted_ttl == 0 && r.ttl == -1 {
        return line(format_args!("lease {:016x} already expired", r.id));
    }
    let mut out = format!(
        "lease {:016x} granted with TTL({}s), remaining({}s)",
        r.id, r.granted_ttl, r.ttl
    )
    .into_bytes();
    if with_keys {
        out.extend_from_slice(b", attached keys([");
        out.extend(r.keys.join(&b' '));
        out.extend_from_slice(b"])");
    }
    out.push(b'\n');
    out
}
