use stentor_client::raw::{Client, Error};
use stentor_proto::authpb::UserAddOptions;
use stentor_proto::etcdserverpb::{
    AuthRoleGetRequest, AuthStatusRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthUserDeleteRequest, AuthUserGetRequest, AuthUserGrantRoleRequest, AuthUserListRequest,
    AuthUserRevokeRoleRequest, ResponseHeader,
};
use stentor_proto::grpc::MAX_RELAY_CHECK_AGE;
use stentor_proto::introspectionpb::ReadAccessRequest;

use super::{UNIMPLEMENTED, only_argument, refuse_arguments};
use crate::failure::{CliFailure, Result};
use crate::password;
use crate::print::{OutputFormat, show};
use crate::session::Session;

/// Manage users and their roles
#[derive(Debug, clap::Subcommand)]
pub(crate) enum UserCommand {
    /// Add a user
    #[command(after_help = "\
Asks for the password, unless it is given in another way. Other users of this machine can see the arguments of a \
running command.

Examples:
  stentorctl user add billing-1
  stentorctl user add billing-1 --interactive=false < password-file
  stentorctl user add billing-1 --no-password")]
    Add {
        /// Name of the new user, optionally with a password
        #[arg(value_name = "NAME[:PASSWORD]")]
        name: Vec<String>,
        /// Ask twice for the password. If false, read one line from standard input
        #[arg(long, value_name = "BOOL", default_value = "true", value_parser = crate::go::parse_bool,
            action = clap::ArgAction::Set)]
        interactive: bool,
        /// Password of the new user
        #[arg(long, value_name = "PASSWORD", default_value = "")]
        new_user_password: String,
        /// Accept only client certificates, with the user's name as common name
        #[arg(long)]
        no_password: bool,
    },
    /// Delete a user
    Delete {
        /// Name of the user
        #[arg(value_name = "NAME")]
        name: Vec<String>,
    },
    /// Show the roles of a user
    #[command(after_help = "Example:\n  stentorctl user get billing-1 --detail")]
    Get {
        /// Name of the user
        #[arg(value_name = "NAME")]
        name: Vec<String>,
        /// Show the permissions of the roles as well
        #[arg(long)]
        detail: bool,
    },
    /// List all users
    #[command(alias = "ls")]
    List {
        #[arg(hide = true)]
        arguments: Vec<String>,
    },
    /// Change the password of a user
    #[command(after_help = "\
Clients of this user need the new password immediately. The watches, long reads and waits for locks that began with \
an earlier password end on all members and relays, unless you pass --keep-streams.

Examples:
  stentorctl user passwd billing-1
  stentorctl user passwd billing-1 --interactive=false < password-file")]
    Passwd {
        /// Name of the user
        #[arg(value_name = "NAME")]
        name: Vec<String>,
        /// Ask twice for the password. If false, read one line from standard input
        #[arg(long, value_name = "BOOL", default_value = "true", value_parser = crate::go::parse_bool,
            action = clap::ArgAction::Set)]
        interactive: bool,
        /// Let the user's running watches continue, as etcdctl does. Not if the old password has leaked
        #[arg(long)]
        keep_streams: bool,
    },
    /// Grant a role to a user
    #[command(after_help = "Example:\n  stentorctl user grant-role billing-1 billing")]
    GrantRole {
        /// Name of the user, then the role to grant
        #[arg(value_name = "USER ROLE")]
        user_and_role: Vec<String>,
    },
    /// Revoke a role from a user
    #[command(after_help = "Example:\n  stentorctl user revoke-role billing-1 billing")]
    RevokeRole {
        /// Name of the user, then the role to revoke
        #[arg(value_name = "USER ROLE")]
        user_and_role: Vec<String>,
    },
}

impl UserCommand {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        session.printer.refuse_format(OutputFormat::Table)?;
        let printer = &session.printer;

        let (header, message) = match self {
            UserCommand::Add {
                name,
                interactive,
                new_user_password,
                no_password,
            } => {
                let name = only_argument(name, "user add", "user name")?;
                let request = add_user_request(name, no_password, new_user_password, interactive)?;
                let message = format!("User {} created", request.name);
                (session.call(request).await?.header, message)
            }
            UserCommand::Delete { name } => {
                let name = only_argument(name, "user delete", "user name")?;
                let message = format!("User {name} deleted");
                (
                    session.call(AuthUserDeleteRequest { name }).await?.header,
                    message,
                )
            }
            UserCommand::Get { name, detail } => {
                return get(
                    only_argument(name, "user get", "user name")?,
                    detail,
                    session,
                )
                .await;
            }
            UserCommand::List { arguments } => {
                refuse_arguments(&arguments, "user list command requires no arguments")?;
                return show(printer.users(&session.call(AuthUserListRequest {}).await?));
            }
            UserCommand::Passwd {
                name,
                interactive,
                keep_streams,
            } => {
                let name = only_argument(name, "user passwd", "user name")?;
                let password = password::ask_new(&name, interactive)?;
                let request = AuthUserChangePasswordRequest {
                    name,
                    password,
                    end_streams: !keep_streams,
                    ..Default::default()
                };
                let header = change_password(request, session).await?;
                (header, "Password updated".to_owned())
            }
            UserCommand::GrantRole { user_and_role } => {
                let [user, role] = two_arguments(user_and_role, "user grant command")?;
                let message = format!("Role {role} is granted to user {user}");
                let request = AuthUserGrantRoleRequest { user, role };
                (session.call(request).await?.header, message)
            }
            UserCommand::RevokeRole { user_and_role } => {
                let [name, role] = two_arguments(user_and_role, "user revoke-role")?;
                let message = format!("Role {role} is revoked from user {name}");
                let request = AuthUserRevokeRoleRequest { name, role };
                (session.call(request).await?.header, message)
            }
        };

        show(printer.change(header, message))
    }
}

fn add_user_request(
    name: String,
    no_password: bool,
    new_password: String,
    interactive: bool,
) -> Result<AuthUserAddRequest> {
    let (name, password) = match name.split_once(':') {
        // With `--no-password` or `--new-user-password`, a colon is part of the name.
        _ if no_password => (name, String::new()),
        _ if !new_password.is_empty() => (name, new_password),
        Some((name, password)) => (name.to_owned(), password.to_owned()),
        None if name.is_empty() => (name, String::new()),
        None => {
            let password = password::ask_new(&name, interactive)?;
            (name, password)
        }
    };

    if name.is_empty() {
        return Err(CliFailure::args("empty user name is not allowed"));
    }
    if password.is_empty() && !no_password {
        return Err(CliFailure::args("empty password"));
    }

    Ok(AuthUserAddRequest {
        name,
        password,
        options: Some(UserAddOptions { no_password }),
        ..Default::default()
    })
}

/// Changes a password. If that ends streams, returns once nothing that is written afterwards can reach them.
async fn change_password(
    request: AuthUserChangePasswordRequest,
    session: &Session,
) -> Result<Option<ResponseHeader>> {
    let client = session.connect().await?;
    let must_end_streams = request.end_streams && has_authentication(&client, session).await;
    if must_end_streams && !can_end_streams(&client).await? {
        return Err(CliFailure::unsupported(
            "the password was not changed, because this server is etcd or an earlier Stentor, and can't end the \
             user's running watches. Pass --keep-streams to change it anyway. If the old password has leaked, then \
             restart all members and relays",
        ));
    }

    let header = client.call(request).await?.header;
    if must_end_streams {
        // Relays learn of the change by asking, and the members don't know whether there are any.
        tokio::time::sleep(MAX_RELAY_CHECK_AGE).await;
    }
    Ok(header)
}

/// Returns whether authentication is on. Otherwise no stream belongs to a user.
async fn has_authentication(client: &Client, session: &Session) -> bool {
    match client.call(AuthStatusRequest {}).await {
        Ok(status) => status.enabled,
        // etcd 3.4 lacks the method. If authentication is on, only a caller with credentials can change a password.
        Err(_) => session.logs_in() || session.certificate().is_some(),
    }
}

/// Returns whether the server heeds `end_streams`. Other servers would silently ignore that field.
async fn can_end_streams(client: &Client) -> Result<bool> {
    match client.call(ReadAccessRequest::default()).await {
        Ok(response) => Ok(response.password_revision > 0),
        Err(Error::Server {
            code: UNIMPLEMENTED,
            ..
        }) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

async fn get(name: String, detail: bool, session: &Session) -> Result<()> {
    let client = session.connect().await?;
    let user = client
        .call(AuthUserGetRequest { name: name.clone() })
        .await?;
    if !detail {
        return show(session.printer.user(&name, &user));
    }

    show(format!("User: {name}\n"))?;
    for role in user.roles {
        let permissions = client
            .call(AuthRoleGetRequest { role: role.clone() })
            .await?;
        show("\n")?;
        show(session.printer.role(&role, &permissions))?;
    }
    Ok(())
}

fn two_arguments(user_and_role: Vec<String>, command: &str) -> Result<[String; 2]> {
    user_and_role.try_into().map_err(|_| {
        CliFailure::args(format!(
            "{command} requires user name and role name as its argument"
        ))
    })
}
