use std::ffi::OsString;

use bytes::Bytes;
use stentor_proto::KeyInterval;
use stentor_proto::authpb::Permission;
use stentor_proto::authpb::permission::Type;
use stentor_proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest, AuthRoleGrantPermissionRequest,
    AuthRoleListRequest, AuthRoleRevokePermissionRequest,
};

use super::{bytes, only_argument, refuse_arguments};
use crate::failure::{CliFailure, Result};
use crate::print::{OutputFormat, range_text, show};
use crate::session::Session;

/// Manage roles and their permissions
#[derive(Debug, clap::Subcommand)]
pub(crate) enum RoleCommand {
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

impl RoleCommand {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        session.printer.refuse_format(OutputFormat::Table)?;
        let printer = &session.printer;

        match self {
            RoleCommand::Add { name } => {
                let name = only_argument(name, "role add", "role name")?;
                let message = format!("Role {name} created");
                let response = session.call(AuthRoleAddRequest { name }).await?;
                show(printer.change(response.header, message))
            }
            RoleCommand::Delete { name } => {
                let role = only_argument(name, "role delete", "role name")?;
                let message = format!("Role {role} deleted");
                let response = session.call(AuthRoleDeleteRequest { role }).await?;
                show(printer.change(response.header, message))
            }
            RoleCommand::Get { name } => {
                let role = only_argument(name, "role get", "role name")?;
                let request = AuthRoleGetRequest { role: role.clone() };
                show(printer.role(&role, &session.call(request).await?))
            }
            RoleCommand::List { arguments } => {
                refuse_arguments(&arguments, "role list command requires no arguments")?;
                show(printer.roles(&session.call(AuthRoleListRequest {}).await?))
            }
            RoleCommand::GrantPermission {
                role_type_and_keys,
                range,
            } => grant(&role_type_and_keys, &range, session).await,
            RoleCommand::RevokePermission {
                role_and_keys,
                range,
            } => revoke(&role_and_keys, &range, session).await,
        }
    }
}

async fn grant(arguments: &[OsString], range: &Range, session: &Session) -> Result<()> {
    let [role, access, keys @ ..] = arguments else {
        return Err(grant_usage());
    };
    let name = text(role);
    let perm_type = access_type(&text(access))?;
    let (key, range_end) = range.of(keys)?.ok_or_else(grant_usage)?.to_wire();

    let message = format!("Role {name} updated");
    let request = AuthRoleGrantPermissionRequest {
        name,
        perm: Some(Permission {
            perm_type: perm_type.into(),
            key,
            range_end,
        }),
    };
    let response = session.call(request).await?;
    show(session.printer.change(response.header, message))
}

async fn revoke(arguments: &[OsString], range: &Range, session: &Session) -> Result<()> {
    let [role, keys @ ..] = arguments else {
        return Err(revoke_usage());
    };
    let role = text(role);
    let (key, range_end) = range.of(keys)?.ok_or_else(revoke_usage)?.to_wire();

    // Print the key as the user gave it, since the request has a NUL byte in place of an empty key.
    let given_key = keys.first().map(|key| bytes(key)).unwrap_or_default();
    let noun = if range_end.is_empty() { "key" } else { "range" };
    let message = [
        format!("Permission of {noun} ").as_bytes(),
        &range_text(&given_key, &range_end),
        format!(" is revoked from role {role}").as_bytes(),
    ]
    .concat();

    let request = AuthRoleRevokePermissionRequest {
        role,
        key,
        range_end,
    };
    let response = session.call(request).await?;
    show(session.printer.change(response.header, message))
}

impl Range {
    /// Returns the range of a permission, or `None` without a key.
    fn of(&self, keys: &[OsString]) -> Result<Option<KeyInterval>> {
        if self.prefix && self.from_key {
            return Err(CliFailure::args(
                "--from-key and --prefix flags are mutually exclusive",
            ));
        }
        super::refuse_surplus(keys, 2, "a permission is for one key, or one range")?;
        let Some(key) = keys.first().map(|key| bytes(key)) else {
            return Ok(None);
        };

        let flag = if self.prefix { "prefix" } else { "from-key" };
        match keys.get(1).map(|end| bytes(end)) {
            Some(_) if self.prefix || self.from_key => Err(CliFailure::args(format!(
                "unexpected endkey argument with --{flag} flag"
            ))),
            Some(end) => Ok(Some(KeyInterval::from_wire(non_empty_key(key), end))),
            None if self.prefix => Ok(Some(KeyInterval::prefix(key))),
            None if self.from_key => Ok(Some(KeyInterval::from_key(non_empty_key(key)))),
            None => Ok(Some(KeyInterval::key(non_empty_key(key)))),
        }
    }
}

/// Replaces an empty key, which isn't valid in a permission, with the lowest valid key.
fn non_empty_key(key: Bytes) -> Bytes {
    if key.is_empty() {
        Bytes::from_static(b"\0")
    } else {
        key
    }
}

fn access_type(text: &str) -> Result<Type> {
    Type::from_str_name(&text.to_uppercase())
        .ok_or_else(|| CliFailure::args(format!("invalid permission type: {text}")))
}

fn grant_usage() -> CliFailure {
    CliFailure::args(
        "role grant command requires role name, permission type, and key [endkey] as its argument",
    )
}

fn revoke_usage() -> CliFailure {
    CliFailure::args(
        "role revoke-permission command requires role name and key [endkey] as its argument",
    )
}

fn text(argument: &OsString) -> String {
    argument.to_string_lossy().into_owned()
}
