//! The `fields` format, with one quoted field per line.

use std::fmt::{Display, Write as _};

use stentor_proto::etcdserverpb::ResponseHeader;
use stentor_proto::mvccpb::KeyValue;

use super::Printer;
use crate::go;

/// Collects fields.
#[derive(Debug)]
pub(super) struct FieldWriter {
    out: String,
    hex: bool,
}

impl Printer {
    /// Returns the fields that `fill` adds.
    pub(super) fn fields(&self, fill: impl FnOnce(&mut FieldWriter)) -> Vec<u8> {
        let mut fields = FieldWriter {
            out: String::new(),
            hex: self.hex,
        };
        fill(&mut fields);
        fields.out.into()
    }
}

impl FieldWriter {
    pub(super) fn field(&mut self, name: &str, value: impl Display) {
        // Writing to a string cannot fail.
        let _ = writeln!(self.out, "\"{name}\" : {value}");
    }

    pub(super) fn quoted(&mut self, name: &str, value: impl AsRef<[u8]>) {
        self.field(name, go::quote(value));
    }

    /// Adds the id of a cluster or member.
    pub(super) fn id(&mut self, name: &str, id: u64) {
        if self.hex {
            self.field(name, format_args!("{id:x}"))
        } else {
            self.field(name, id)
        }
    }

    pub(super) fn lease(&mut self, name: &str, id: i64) {
        if self.hex {
            self.field(name, format_args!("{id:016x}"))
        } else {
            self.field(name, id)
        }
    }

    pub(super) fn header(&mut self, header: Option<ResponseHeader>) {
        let header = header.unwrap_or_default();
        self.id("ClusterID", header.cluster_id);
        self.id("MemberID", header.member_id);
        // Some responses have no revision.
        if header.revision > 0 {
            self.field("Revision", header.revision);
        }
        self.field("RaftTerm", header.raft_term);
    }

    pub(super) fn pair(&mut self, prefix: &str, kv: &KeyValue) {
        self.quoted(&format!("{prefix}Key"), &kv.key);
        self.field(&format!("{prefix}CreateRevision"), kv.create_revision);
        self.field(&format!("{prefix}ModRevision"), kv.mod_revision);
        self.field(&format!("{prefix}Version"), kv.version);
        self.quoted(&format!("{prefix}Value"), &kv.value);
        self.lease(&format!("{prefix}Lease"), kv.lease);
    }

    pub(super) fn blank(&mut self) {
        self.out.push('\n');
    }
}
