//! Formats responses about users, roles and permissions.

use stentor_proto::KeyInterval;
use stentor_proto::authpb::permission::Type;
use stentor_proto::etcdserverpb::{
    AuthRoleGetResponse, AuthRoleListResponse, AuthStatusResponse, AuthUserGetResponse,
    AuthUserListResponse, ResponseHeader,
};

use super::fields::Fields;
use super::{Printer, line};
use crate::go;

impl Printer {
    pub(crate) fn auth_status(&self, r: &AuthStatusResponse) -> Vec<u8> {
        let fields = |f: &mut Fields| {
            f.header(r.header);
            f.field("Enabled", r.enabled);
            f.field("AuthRevision", r.auth_revision);
        };
        self.response(r, fields, || {
            line(format_args!(
                "Authentication Status: {}\nAuthRevision: {}",
                r.enabled, r.auth_revision
            ))
        })
    }

    pub(crate) fn user(&self, name: &str, r: &AuthUserGetResponse) -> Vec<u8> {
        let roles: String = r.roles.iter().map(|role| format!(" {role}")).collect();
        self.response(r, names(r.header, "Roles", &r.roles), || {
            line(format_args!("User: {name}\nRoles:{roles}"))
        })
    }

    pub(crate) fn users(&self, r: &AuthUserListResponse) -> Vec<u8> {
        self.response(r, names(r.header, "Users", &r.users), || {
            r.users.iter().flat_map(line).collect()
        })
    }

    pub(crate) fn roles(&self, r: &AuthRoleListResponse) -> Vec<u8> {
        self.response(r, names(r.header, "Roles", &r.roles), || {
            r.roles.iter().flat_map(line).collect()
        })
    }

    pub(crate) fn role(&self, name: &str, r: &AuthRoleGetResponse) -> Vec<u8> {
        let fields = |f: &mut Fields| {
            f.header(r.header);
            for p in &r.perm {
                // etcdctl prints a second space here.
                f.field("PermType", format_args!(" {}", p.perm_type().as_str_name()));
                f.quoted("Key", &p.key);
                f.quoted("RangeEnd", &p.range_end);
            }
        };
        let those = |access: Type| {
            let allowed = r
                .perm
                .iter()
                .filter(move |p| [access, Type::Readwrite].contains(&p.perm_type()));
            allowed
                .flat_map(|p| [&b"\t"[..], &permission_text(&p.key, &p.range_end), b"\n"].concat())
                .collect()
        };
        self.response(r, fields, || {
            [
                line(format_args!("Role {name}\nKV Read:")),
                those(Type::Read),
                line("KV Write:"),
                those(Type::Write),
            ]
            .concat()
        })
    }
}

/// Returns a function that adds the header, and a list of names as one field.
fn names(
    header: Option<ResponseHeader>,
    field: &str,
    names: &[String],
) -> impl FnOnce(&mut Fields) {
    let quoted: Vec<_> = names.iter().map(go::quote).collect();
    move |f| {
        f.header(header);
        f.field(field, quoted.join(" "));
    }
}

/// Formats a range like etcdctl, and notes if it is a prefix.
fn permission_text(key: &[u8], range_end: &[u8]) -> Vec<u8> {
    let range = range_text(key, range_end);
    let prefix = KeyInterval::prefix(key.to_vec()).to_wire().1;
    if key.is_empty() || range_end != prefix {
        return range;
    }
    [&range[..], b" (prefix ", key, b")"].concat()
}

/// Formats a range like etcdctl. Keys are not necessarily valid UTF-8.
pub(crate) fn range_text(key: &[u8], range_end: &[u8]) -> Vec<u8> {
    match range_end {
        b"" => key.to_vec(),
        b"\0" => [&b"["[..], key, b", <open ended>"].concat(),
        end => [&b"["[..], key, b", ", end, b")"].concat(),
    }
}
