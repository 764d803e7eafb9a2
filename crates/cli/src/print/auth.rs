//! Formats responses about users, roles and permissions.

use stentor_proto::KeyInterval;
use stentor_proto::authpb::permission::Type;
use stentor_proto::etcdserverpb::{
    AuthRoleGetResponse, AuthRoleListResponse, AuthStatusResponse, AuthUserGetResponse,
    AuthUserListResponse, ResponseHeader,
};

use super::fields::FieldWriter;
use super::{Printer, line};
use crate::go;

impl Printer {
    pub(crate) fn auth_status(&self, response: &AuthStatusResponse) -> Vec<u8> {
        self.response(
            response,
            |f| auth_status_fields(response, f),
            || {
                line(format_args!(
                    "Authentication Status: {}\nAuthRevision: {}",
                    response.enabled, response.auth_revision
                ))
            },
        )
    }

    pub(crate) fn user(&self, name: &str, response: &AuthUserGetResponse) -> Vec<u8> {
        let roles: String = response
            .roles
            .iter()
            .map(|role| format!(" {role}"))
            .collect();
        self.response(
            response,
            name_list_fields(response.header, "Roles", &response.roles),
            || line(format_args!("User: {name}\nRoles:{roles}")),
        )
    }

    pub(crate) fn users(&self, response: &AuthUserListResponse) -> Vec<u8> {
        self.response(
            response,
            name_list_fields(response.header, "Users", &response.users),
            || response.users.iter().flat_map(line).collect(),
        )
    }

    pub(crate) fn roles(&self, response: &AuthRoleListResponse) -> Vec<u8> {
        self.response(
            response,
            name_list_fields(response.header, "Roles", &response.roles),
            || response.roles.iter().flat_map(line).collect(),
        )
    }

    pub(crate) fn role(&self, name: &str, response: &AuthRoleGetResponse) -> Vec<u8> {
        self.response(
            response,
            |f| role_fields(response, f),
            || role_text(name, response),
        )
    }
}

fn auth_status_fields(response: &AuthStatusResponse, f: &mut FieldWriter) {
    f.header(response.header);
    f.field("Enabled", response.enabled);
    f.field("AuthRevision", response.auth_revision);
}

fn role_fields(response: &AuthRoleGetResponse, f: &mut FieldWriter) {
    f.header(response.header);
    for permission in &response.perm {
        // etcdctl prints a second space here.
        let access = permission.perm_type().as_str_name();
        f.field("PermType", format_args!(" {access}"));
        f.quoted("Key", &permission.key);
        f.quoted("RangeEnd", &permission.range_end);
    }
}

/// Lists the ranges that a role may read, and then the ranges that it may write.
fn role_text(name: &str, response: &AuthRoleGetResponse) -> Vec<u8> {
    let mut out = line(format_args!("Role {name}"));
    for (heading, access) in [("KV Read:", Type::Read), ("KV Write:", Type::Write)] {
        out.extend(line(heading));
        for permission in &response.perm {
            if [access, Type::Readwrite].contains(&permission.perm_type()) {
                out.push(b'\t');
                out.extend(permission_text(&permission.key, &permission.range_end));
                out.push(b'\n');
            }
        }
    }
    out
}

/// Returns a function that adds the header, and a list of names as one field.
fn name_list_fields(
    header: Option<ResponseHeader>,
    field: &str,
    names: &[String],
) -> impl FnOnce(&mut FieldWriter) {
    let quoted: Vec<_> = names.iter().map(go::quote).collect();
    move |f| {
        f.header(header);
        f.field(field, quoted.join(" "));
    }
}

/// Formats a range like etcdctl, and notes if it is a prefix.
fn permission_text(key: &[u8], range_end: &[u8]) -> Vec<u8> {
    let range = range_text(key, range_end);
    let (_, prefix_end) = KeyInterval::prefix(key.to_vec()).to_wire();
    if key.is_empty() || range_end != prefix_end {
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
