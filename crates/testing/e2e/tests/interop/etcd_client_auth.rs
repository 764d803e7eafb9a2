//! Tests authentication with every call of the unmodified crate etcd-client.

use anyhow::{Context, Result, ensure};
use etcd_client::{
    Client, ConnectOptions, Error, GetOptions, Permission, PermissionType,
    RoleRevokePermissionOptions, UserAddOptions,
};
use stentor_harness::process::Server;
use stentor_harness::programs;
use stentor_proto::EtcdError;

/// Starts a server and connects without a user.
async fn start() -> Result<(Server, Client)> {
    let server = Server::start(programs::stentor(), &["--bcrypt-cost=4"])?;
    let client = Client::connect([server.endpoint()], None).await?;
    Ok((server, client))
}

async fn connect_as(server: &Server, user: &str, password: &str) -> Result<Client, Error> {
    Client::connect(
        [server.endpoint()],
        Some(ConnectOptions::new().with_user(user, password)),
    )
    .await
}

/// Adds an administrator, enables authentication, and returns the administrator's client.
async fn enable(server: &Server, client: &mut Client) -> Result<Client> {
    client.user_add("root", "secret", None).await?;
    client.user_grant_role("root", "root").await?;
    client.auth_enable().await?;
    Ok(connect_as(server, "root", "secret").await?)
}

fn refused<T>(result: Result<T, Error>, error: EtcdError) -> Result<()> {
    let refusal = result
        .err()
        .with_context(|| format!("succeeded instead of: {error}"))?;
    ensure!(
        refusal.to_string().contains(error.text()),
        "{refusal} instead of: {error}"
    );
    Ok(())
}

#[tokio::test]
async fn authentication_is_enabled_and_disabled() -> Result<()> {
    let (server, mut client) = start().await?;
    refused(client.auth_enable().await, EtcdError::RootUserNotExist)?;
    client.user_add("root", "secret", None).await?;
    refused(client.auth_enable().await, EtcdError::RootRoleNotExist)?;
    client.user_grant_role("root", "root").await?;
    client.auth_enable().await?;
    refused(client.put("a", "1", None).await, EtcdError::UserEmpty)?;
    refused(
        connect_as(&server, "root", "wrong").await,
        EtcdError::AuthFailed,
    )?;

    let mut root = connect_as(&server, "root", "secret").await?;
    root.put("a", "1", None).await?;
    root.auth_disable().await?;
    client.put("a", "2", None).await?;
    Ok(())
}

#[tokio::test]
async fn roles_are_managed() -> Result<()> {
    let (server, mut client) = start().await?;
    let mut root = enable(&server, &mut client).await?;
    root.role_add("r1").await?;
    root.role_add("r2").await?;
    refused(root.role_add("r1").await, EtcdError::RoleAlreadyExist)?;
    assert_eq!(root.role_list().await?.roles(), ["r1", "r2"]);

    let permissions = [
        Permission::read("a"),
        Permission::write("b").with_range_end("d"),
        Permission::read_write("p/").with_prefix(),
        Permission::new(PermissionType::Write, "x").with_from_key(),
    ];
    for permission in permissions {
        root.role_grant_permission("r1", permission).await?;
    }

    let granted = root.role_get("r1").await?.permissions();
    let granted: Vec<_> = granted
        .iter()
        .map(|p| (p.get_type(), p.key(), p.range_end()))
        .collect();
    assert_eq!(
        granted,
        [
            (0, &b"a"[..], &b""[..]),
            (1, b"b", b"d"),
            (2, b"p/", b"p0"),
            (1, b"x", b"\0")
        ]
    );

    root.role_revoke_permission("r1", "a", None).await?;
    root.role_revoke_permission(
        "r1",
        "p/",
        Some(RoleRevokePermissionOptions::new().with_prefix()),
    )
    .await?;
    refused(
        root.role_revoke_permission("r1", "a", None).await,
        EtcdError::PermissionNotGranted,
    )?;
    assert_eq!(root.role_get("r1").await?.permissions().len(), 2);

    root.role_delete("r2").await?;
    assert_eq!(root.role_list().await?.roles(), ["r1"]);
    refused(root.role_get("r2").await, EtcdError::RoleNotFound)
}

#[tokio::test]
async fn users_are_managed() -> Result<()> {
    let (server, mut client) = start().await?;
    let mut root = enable(&server, &mut client).await?;
    root.user_add("ann", "one", None).await?;
    root.user_add("ben", "", Some(UserAddOptions::new().with_no_pwd()))
        .await?;
    refused(
        root.user_add("ann", "one", None).await,
        EtcdError::UserAlreadyExist,
    )?;
    assert_eq!(root.user_list().await?.users(), ["ann", "ben", "root"]);
    ensure!(
        connect_as(&server, "ben", "").await.is_err(),
        "a user without a password has logged in"
    );

    root.role_add("r1").await?;
    root.user_grant_role("ann", "r1").await?;
    refused(
        root.user_grant_role("ann", "r2").await,
        EtcdError::RoleNotFound,
    )?;
    assert_eq!(root.user_get("ann").await?.roles(), ["r1"]);
    root.user_revoke_role("ann", "r1").await?;
    refused(
        root.user_revoke_role("ann", "r1").await,
        EtcdError::RoleNotGranted,
    )?;
    assert!(root.user_get("ann").await?.roles().is_empty());

    root.user_change_password("ann", "two").await?;
    refused(
        connect_as(&server, "ann", "one").await,
        EtcdError::AuthFailed,
    )?;
    connect_as(&server, "ann", "two").await?;
    root.user_delete("ann").await?;
    refused(root.user_get("ann").await, EtcdError::UserNotFound)?;
    refused(
        connect_as(&server, "ann", "two").await,
        EtcdError::AuthFailed,
    )
}

#[tokio::test]
async fn users_access_only_permitted_keys() -> Result<()> {
    let (server, mut client) = start().await?;
    let mut root = enable(&server, &mut client).await?;
    root.user_add("ann", "one", None).await?;
    root.role_add("r1").await?;
    root.user_grant_role("ann", "r1").await?;
    root.role_grant_permission("r1", Permission::read_write("p/").with_prefix())
        .await?;
    root.role_grant_permission("r1", Permission::read("q"))
        .await?;

    let mut ann = connect_as(&server, "ann", "one").await?;
    ann.put("p/1", "x", None).await?;
    assert_eq!(
        ann.get("p/", Some(GetOptions::new().with_prefix()))
            .await?
            .count(),
        1
    );
    ann.get("q", None).await?;
    refused(ann.put("q", "x", None).await, EtcdError::PermissionDenied)?;
    refused(
        ann.get("p/", Some(GetOptions::new().with_from_key())).await,
        EtcdError::PermissionDenied,
    )?;
    refused(ann.user_list().await, EtcdError::PermissionDenied)?;

    // A changed password ends the user's tokens. The client logs in again with the new one on request.
    root.user_change_password("ann", "two").await?;
    ensure!(
        ann.get("q", None).await.is_err(),
        "a token was accepted after a change of the password"
    );
    ann.update_user(Some(("ann".into(), "two".into()))).await?;
    ann.refresh_token().await?;
    ann.get("q", None).await?;
    Ok(())
}
