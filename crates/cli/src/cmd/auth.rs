use stentor_client::raw::{Client, Error};
use stentor_proto::EtcdError;
use stentor_proto::authpb::UserAddOptions;
use stentor_proto::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthStatusRequest,
    AuthUserAddRequest, AuthUserGrantRoleRequest,
};
use stentor_proto::introspectionpb::DiagnosticsRequest;

use super::refuse_arguments;
use crate::failure::Result;
use crate::print::{Format, show};
use crate::session::Session;

/// Enable or disable authentication
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Require a user for every request; needs a user named root
    #[command(after_help = "\
Grants the role root to the user root if necessary. If Stentor identifies this client as root by its certificate, that
user is created too, without a password.

Examples:
  stentorctl user add root && stentorctl auth enable
  stentorctl --cert-dir certs/root auth enable")]
    Enable {
        #[arg(hide = true)]
        arguments: Vec<String>,
    },
    /// Stop requiring a user; users and roles remain
    #[command(after_help = "Example:\n  stentorctl --user root auth disable")]
    Disable {
        #[arg(hide = true)]
        arguments: Vec<String>,
    },
    /// Show whether authentication is enabled
    Status {
        #[arg(hide = true)]
        arguments: Vec<String>,
    },
}

impl Command {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        match self {
            Command::Enable { arguments } => {
                refuse_arguments(
                    &arguments,
                    "auth enable command does not accept any arguments",
                )?;
                let client = session.connect().await?;
                match enable(&client).await {
                    Err(Error::Etcd(EtcdError::RootUserNotExist))
                        if is_root_by_certificate(&client, session).await =>
                    {
                        let options = Some(UserAddOptions { no_password: true });
                        let root = AuthUserAddRequest {
                            name: ROOT.to_owned(),
                            options,
                            ..Default::default()
                        };
                        client.call(root).await?;
                        show("User root created\n")?;
                        enable(&client).await?;
                    }
                    enabled => enabled?,
                }
                // Printed in every output format, as in etcdctl.
                show("Authentication Enabled\n")
            }
            Command::Disable { arguments } => {
                refuse_arguments(
                    &arguments,
                    "auth disable command does not accept any arguments",
                )?;
                session.call(AuthDisableRequest {}).await?;
                show("Authentication Disabled\n")
            }
            Command::Status { arguments } => {
                refuse_arguments(
                    &arguments,
                    "auth status command does not accept any arguments",
                )?;
                session.printer.refuse(Format::Table)?;
                let status = session.call(AuthStatusRequest {}).await?;
                show(session.printer.auth_status(&status))
            }
        }
    }
}

const ROOT: &str = "root";

/// Asks the server, since one that doesn't verify certificates would lock out a user without a password.
async fn is_root_by_certificate(client: &Client, session: &Session) -> bool {
    !session.logs_in()
        && client
            .call(DiagnosticsRequest {})
            .await
            .is_ok_and(|member| member.certificate_user == ROOT)
}

async fn enable(client: &Client) -> Result<(), Error> {
    match client.call(AuthEnableRequest {}).await {
        Err(Error::Etcd(EtcdError::RootRoleNotExist)) => {}
        enabled => return enabled.map(|_| ()),
    }
    match client
        .call(AuthRoleAddRequest {
            name: ROOT.to_owned(),
        })
        .await
    {
        Ok(_) | Err(Error::Etcd(EtcdError::RoleAlreadyExist)) => {}
        Err(error) => return Err(error),
    }
    client
        .call(AuthUserGrantRoleRequest {
            user: ROOT.to_owned(),
            role: ROOT.to_owned(),
        })
        .await?;
    client.call(AuthEnableRequest {}).await.map(|_| ())
}
