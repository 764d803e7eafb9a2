//! Makes sure that authentication is on before the member serves clients: `--initial-root-password-file`.
//!
//! Turning it on takes four changes, and each member proposes the one that its store lacks. No member with the flag
//! serves before the last of them, so a crash in between leaves no gap, and the members need no coordinator.

use std::time::Duration;

use stentor_node::{Node, ProposeError};
use stentor_proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
};
use stentor_proto::storagepb::auth_change::Change;
use stentor_state::{Auth, Caller};
use tokio::time::sleep;
use tracing::{info, warn};

use super::ServerFailure;
use crate::config::RootPassword;

/// Name of the user, and of the role.
const ROOT: &str = "root";

/// Pause after a change has failed, for example during an election. A guess.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The changes, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SetupStep {
    AddUser,
    AddRole,
    GrantRole,
    Enable,
}

/// Returns once authentication is on. The member must have caught up. Cancel safe.
///
/// # Errors
/// Fails if authentication is off in a store with keys or accounts. Turning it on there could lock out running programs,
/// or let in users that the operator doesn't know of.
pub(super) async fn apply(node: &Node, password: &RootPassword) -> Result<(), ServerFailure> {
    loop {
        let view = node.view();
        let (auth, has_keys) = (view.auth().clone(), view.keys() > 0);
        drop(view);
        if auth.is_enabled() {
            return Ok(());
        }

        let step = missing_step(&auth);
        let outcome = match has_only_root(node, &auth, password).await {
            Ok(true) if !has_keys => take_step(node, step, password).await,
            Ok(_) => return Err(ServerFailure::AuthenticationOff),
            Err(error) => Err(error),
        };

        match outcome {
            Ok(()) if step == SetupStep::Enable => {
                info!("the cluster has the user root, and authentication is on");
            }
            Ok(()) => {}
            // Another member was faster.
            Err(_) if missing_step(node.view().auth()) != step => {}
            Err(error) => {
                warn!(%error, "can't turn authentication on yet: retrying before serving clients");
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Returns whether there are no accounts but those that the steps create.
async fn has_only_root(
    node: &Node,
    auth: &Auth,
    password: &RootPassword,
) -> Result<bool, ProposeError> {
    let users = auth.user_names();
    let has_others = users
        .iter()
        .chain(auth.role_names())
        .any(|name| name != ROOT);

    match auth.user(ROOT) {
        _ if has_others => Ok(false),
        Some(root) => node.accounts.has_password(root, password.0.clone()).await,
        None => Ok(true),
    }
}

/// Returns the first step that the accounts lack.
fn missing_step(auth: &Auth) -> SetupStep {
    match auth.user(ROOT) {
        None => SetupStep::AddUser,
        Some(_) if auth.permissions_of_role(ROOT).is_none() => SetupStep::AddRole,
        Some(root) if root.roles().is_empty() => SetupStep::GrantRole,
        Some(_) => SetupStep::Enable,
    }
}

async fn take_step(
    node: &Node,
    step: SetupStep,
    password: &RootPassword,
) -> Result<(), ProposeError> {
    let accounts = &node.accounts;
    let change = match step {
        SetupStep::AddUser => Change::UserAdd(AuthUserAddRequest {
            name: ROOT.to_owned(),
            hashed_password: accounts
                .hash_password(password.0.clone(), String::new())
                .await?,
            ..AuthUserAddRequest::default()
        }),
        SetupStep::AddRole => Change::RoleAdd(AuthRoleAddRequest {
            name: ROOT.to_owned(),
        }),
        SetupStep::GrantRole => Change::UserGrantRole(AuthUserGrantRoleRequest {
            user: ROOT.to_owned(),
            role: ROOT.to_owned(),
        }),
        SetupStep::Enable => Change::Enable(AuthEnableRequest {}),
    };

    accounts.change(&Caller::Member, change).await.map(drop)
}
