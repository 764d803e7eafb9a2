use std::ffi::OsString;

use bytes::Bytes;
use stentor_proto::KeyInterval;
use stentor_proto::authpb::Permission;
use stentor_proto::authpb::permission::Type;
use stentor_proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest, AuthRoleGrantPermissionRequest,
    AuthRoleListRequest, AuthRoleRevokePermissionRequest,
};

use super::{bytes, only, refuse_arguments};
use crate::failure::{Failure, Result};
use crate::print::{Format, range_text, show};
use crate::session::Session;

/// Manage roles and their permissions
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Add a role, without permissions
    Add {
        /// Name of the role
        #[arg(value_name = "NAME")]
        name: Vec<String>,
    },
    /// Delete a role, and revoke it from all users
    Delete {
        /// Name of the role
        #[arg(value_name = "NAME")]
        name: Vec<String>,
    },
    /// Show the permissions of a role
    Get {
        /// Name of the role
        #[arg(value_name = "NAME")]
        name: Vec<String>,
    },
    /// List all roles
    #[command(alias = "ls")]
    List {
        #[arg(hide = true)]
        arguments: Vec<String>,
    },
    /// Allow a role to read or write keys
    #[command(after_help = "\
Examples:
  stentorctl role grant-permission billing readwrite /billing/ --prefix
  stentorctl role grant-permission billing read /exchange-rates")]
    GrantPermission {
        /// Role, then read, write or readwrite, then a key, or start and end of the range [KEY, RANGE_END)
        #[arg(value_name = "ROLE TYPE KEY [RANGE_END]")]
        role_type_and_keys: Vec<OsString>,
        #[command(flatten)]
        range: Range,
    },
    /// Revoke a permission from a role, with the same range with which it was granted
    #[command(
        after_help = "Example:\n  stentorctl role revoke-permission billing /billing/ --prefix"
    )]
    RevokePermission {
        /// Role, then a key, or start and end of the range [KEY, RANGE_END)
        #[arg(value_name = "ROLE KEY [RANGE_END]")]
        role_and_keys: Vec<OsString>,
        #[command(flatten)]
        range: Range,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct Range {
    /// Use all keys with the prefix KEY
    #[arg(long)]
    prefix: bool,
    /// Use all keys greater than or equal to KEY
    #[arg(long)]
    from_key: bool,
}

impl Command {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        session.printer.refuse(Format::Table)?;
        let printer = &session.printer;
        let (header, done) = match self {
            Command::Add { name } => {
                let name = only(name, "role add", "role name")?;
                let done = format!("Role {name} created").into_bytes();
                (
                    session.call(AuthRoleAddRequest { name }).await?.header,
                    done,
                )
            }
            Command::Delete { name } => {
                let role = only(name, "role delete", "role name")?;
                let done = format!("Role {role} deleted").into_bytes();
                (
                    session.call(AuthRoleDeleteRequest { role }).await?.header,
                    done,
                )
            }
            Command::Get { name } => {
                let role = only(name, "role get", "role name")?;
                let request = AuthRoleGetRequest { role: role.clone() };
                return show(printer.role(&role, &session.call(request).await?));
            }
            Command::List { arguments } => {
                refuse_arguments(&arguments, "role list command requires no arguments")?;
                return show(printer.roles(&session.call(AuthRoleListRequest {}).await?));
            }
            Command::GrantPermission {
                role_type_and_keys,
                range,
            } => {
                let [role, access, keys @ ..] = role_type_and_keys.as_slice() else {
                    return Err(grant_usage());
                };
                let name = text(role);
                let perm_type = access_type(&text(access))?;
                let (key, range_end) = range.of(keys)?.ok_or_else(grant_usage)?.to_wire();
                let perm = Some(Permission {
                    perm_type: perm_type.into(),
                    key,
                    range_end,
                });
                let done = format!("Role {name} updated").into_bytes();
                let request = AuthRoleGrantPermissionRequest { name, perm };
                (session.call(request).await?.header, done)
            }
            Command::RevokePermission {
                role_and_keys,
                range,
            } => {
                let usage = || {
                    Failure::args(
                        "role revoke-permission command requires role name and key [endkey] as its argument",
                    )
                };
                let [role, keys @ ..] = role_and_keys.as_slice() else {
                    return Err(usage());
                };
                let (key, range_end) = range.of(keys)?.ok_or_else(usage)?.to_wire();
                let role = text(role);
                let what = if range_end.is_empty() { "key" } else { "range" };
                // An empty key was replaced by a NUL byte, which isn't for printing.
                let range = range_text(
                    &keys.first().map(|key| bytes(key)).unwrap_or_default(),
                    &range_end,
                );
                let done = [
                    format!("Permission of {what} ").as_bytes(),
                    &range,
                    format!(" is revoked from role {role}").as_bytes(),
                ]
                .concat();
                let request = AuthRoleRevokePermissionRequest {
                    role,
                    key,
                    range_end,
                };
                (session.call(request).await?.header, done)
            }
        };
        show(printer.change(header, done))
    }
}

impl Range {
    /// Returns the range of a permission, or `None` without a key.
    fn of(&self, keys: &[OsString]) -> Result<Option<KeyInterval>> {
        if self.prefix && self.from_key {
            return Err(Failure::args(
                "--from-key and --prefix flags are mutually exclusive",
            ));
        }
        let Some(key) = keys.first().map(|key| bytes(key)) else {
            return Ok(None);
        };
        let flag = if self.prefix { "prefix" } else { "from-key" };
        match keys.get(1).map(|end| bytes(end)) {
            Some(_) if self.prefix || self.from_key => Err(Failure::args(format!(
                "unexpected endkey argument with --{flag} flag"
            ))),
            Some(end) => Ok(Some(KeyInterval::from_wire(first(key), end))),
            None if self.prefix => Ok(Some(KeyInterval::prefix(key))),
            None if self.from_key => Ok(Some(KeyInterval::from_key(first(key)))),
            None => Ok(Some(KeyInterval::key(first(key)))),
        }
    }
}

/// Replaces an empty key, which is not valid in a permission, by the first valid one.
fn first(key: Bytes) -> Bytes {
    if key.is_empty() {
        Bytes::from_static(b"\0")
    } else {
        key
    }
}

fn access_type(text: &str) -> Result<Type> {
    Type::from_str_name(&text.to_uppercase())
        .ok_or_else(|| Failure::args(format!("invalid permission type: {text}")))
}

fn grant_usage() -> Failure {
    Failure::args(
        "role grant command requires role name, permission type, and key [endkey] as its argument",
    )
}

fn text(argument: &OsString) -> String {
    argument.to_string_lossy().into_owned()
}
