//! Users, roles and permissions of a real server, managed and used through the client.

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use stentor_client::admin::Permission;
use stentor_client::{Client, Error, ErrorKind, KeyRange, Revision, Secret, WatchEvents};
use stentor_harness::network::Proxy;
use stentor_harness::process::Server;
use stentor_harness::programs::Version;

use crate::common::fixture::{TIMEOUT, within};

const ROOT: &str = "root";
const ROOT_PASSWORD: &str = "secret";

/// Starts a server, and returns a client that logs in as root once authentication is enabled.
async fn start(binary: &Path) -> Result<(Server, Client)> {
    let server = Server::start(binary, &[])?;
    let root = log_in(&server.endpoint(), ROOT, ROOT_PASSWORD).await?;
    Ok((server, root))
}

async fn log_in(endpoint: &str, user: &str, password: &str) -> stentor_client::Result<Client> {
    Client::builder([endpoint])
        .credentials(user, password)
        .call_timeout(TIMEOUT)
        .seed(1)
        .connect()
        .await
}

async fn enable(root: &Client) -> Result<()> {
    root.user_add(ROOT, ROOT_PASSWORD).await?;
    root.user_grant_role(ROOT, ROOT).await?;
    Ok(root.auth_enable().await?)
}

fn fails<T>(result: std::result::Result<T, Error>, expected: ErrorKind) -> Result<()> {
    let kind = result.err().map(|error| error.kind());
    ensure!(
        kind.as_ref() == Some(&expected),
        "{kind:?} instead of {expected:?}"
    );
    Ok(())
}

async fn users_and_roles_work(binary: &Path) -> Result<()> {
    let (server, root) = start(binary).await?;
    fails(root.auth_enable().await, ErrorKind::RootUserMissing)?;
    enable(&root).await?;
    root.auth_enable().await?;
    match root.auth_status().await {
        Ok(status) => ensure!(status.enabled && status.revision > 1, "{status:?}"),
        Err(error) => {
            ensure!(
                Version::of(binary)?.is_etcd_before((3, 5, 0))
                    && error.kind() == ErrorKind::Unsupported,
                "{error}"
            )
        }
    }

    let tasks = Permission::read_write(KeyRange::prefix("/task/"));
    root.role_add("worker").await?;
    root.role_grant_permission("worker", tasks.clone()).await?;
    root.role_grant_permission("worker", Permission::read(KeyRange::segment("/config")))
        .await?;
    let config = [
        Permission::read(KeyRange::key("/config")),
        Permission::read(KeyRange::prefix("/config/")),
    ];
    assert_eq!(
        root.role_get("worker").await?,
        [&config[..], &[tasks]].concat()
    );
    let in_namespace = root.namespaced("/task/").role_get("worker").await?;
    assert_eq!(in_namespace, [Permission::read_write(KeyRange::all())]);

    root.user_add("me", "mine").await?;
    root.user_grant_role("me", "worker").await?;
    assert_eq!(root.user_get("me").await?, ["worker"]);
    assert_eq!(root.user_list().await?, ["me", ROOT]);
    ensure!(root.role_list().await?.contains(&"worker".to_owned()));

    let me = log_in(&server.endpoint(), "me", "mine").await?;
    me.put("/task/1", "x").await?;
    me.get("/config/a").await?;
    fails(me.put("/config/a", "x").await, ErrorKind::PermissionDenied)?;
    fails(me.get("/other").await, ErrorKind::PermissionDenied)?;
    fails(
        me.watch(KeyRange::key("/other")).await,
        ErrorKind::PermissionDenied,
    )?;
    fails(me.user_list().await, ErrorKind::PermissionDenied)?;
    assert_eq!(me.user_get("me").await?, ["worker"]);

    fails(
        log_in(&server.endpoint(), "me", "wrong").await,
        ErrorKind::Unauthenticated,
    )?;
    let nobody = Client::builder([server.endpoint()])
        .call_timeout(TIMEOUT)
        .build()?;
    fails(nobody.get("/task/1").await, ErrorKind::Unauthenticated)?;

    fails(root.user_add("me", "mine").await, ErrorKind::UserExists)?;
    fails(root.user_add("", "mine").await, ErrorKind::InvalidArgument)?;
    fails(root.user_add("you", "").await, ErrorKind::InvalidArgument)?;
    fails(root.user_get("you").await, ErrorKind::UserNotFound)?;
    fails(root.user_delete(ROOT).await, ErrorKind::InvalidArgument)?;
    fails(root.role_add("worker").await, ErrorKind::RoleExists)?;
    fails(root.role_get("boss").await, ErrorKind::RoleNotFound)?;
    fails(
        root.user_revoke_role("me", "boss").await,
        ErrorKind::NotGranted,
    )?;
    fails(
        root.role_revoke_permission("worker", KeyRange::key("/task/1"))
            .await,
        ErrorKind::NotGranted,
    )?;

    // A segment can be revoked after one of its parts.
    root.role_revoke_permission("worker", KeyRange::key("/config"))
        .await?;
    root.role_revoke_permission("worker", KeyRange::segment("/config"))
        .await?;
    fails(
        root.role_revoke_permission("worker", KeyRange::segment("/config"))
            .await,
        ErrorKind::NotGranted,
    )?;
    fails(me.get("/config").await, ErrorKind::PermissionDenied)?;

    root.user_revoke_role("me", "worker").await?;
    fails(me.get("/task/1").await, ErrorKind::PermissionDenied)?;
    root.role_delete("worker").await?;
    root.user_delete("me").await?;
    root.auth_disable().await?;
    nobody.get("/task/1").await?;
    Ok(())
}

/// Source of credentials with a replaceable password.
#[derive(Clone)]
struct Vault(Arc<Mutex<String>>);

impl Vault {
    fn put(&self, password: &str) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = password.to_owned();
    }

    fn secret(&self) -> Secret {
        Secret::password(
            "me",
            &*self.0.lock().unwrap_or_else(PoisonError::into_inner),
        )
    }
}

/// Repeats a read while the client has not reconnected, or the server has not checked the password yet.
async fn get_until_answered(client: &Client) -> stentor_client::Result<()> {
    loop {
        let Err(error) = client.get("/task/1").await else {
            return Ok(());
        };
        if !matches!(
            error.kind(),
            ErrorKind::Unavailable | ErrorKind::DeadlineExceeded
        ) {
            return Err(error);
        }
    }
}

/// The password is changed on the server before the source knows, and the watch has to reconnect in between.
async fn watches_survive_a_changed_password(binary: &Path) -> Result<()> {
    let (server, root) = start(binary).await?;
    enable(&root).await?;
    root.role_add("worker").await?;
    root.role_grant_permission("worker", Permission::read_write(KeyRange::prefix("/task/")))
        .await?;
    root.user_add("me", "old").await?;
    root.user_grant_role("me", "worker").await?;

    let proxy = Proxy::start(&server.endpoint())?;
    let vault = Vault(Arc::new(Mutex::new("old".to_owned())));
    let source = vault.clone();
    let me = Client::builder([proxy.endpoint()])
        .credentials_from(move || std::future::ready(Ok(source.secret())));
    let me = me.call_timeout(TIMEOUT).seed(1).connect().await?;
    let mut events = me.watch(KeyRange::prefix("/task/")).await?.into_events();

    for password in ["new", "newer"] {
        root.user_change_password("me", password).await?;
        proxy.cut();
        let written = root.put("/task/1", password).await?;

        // The old password is refused, which must not end the watch.
        let hurried = me.with_call_timeout(Duration::from_millis(500));
        let refused = within("the refusal", get_until_answered(&hurried)).await?;
        fails(refused, ErrorKind::Unauthenticated)?;

        vault.put(password);
        let event = within("the event", events.next())
            .await?
            .context("the watch has ended")??;
        assert_eq!(
            (event.revision(), &event.kv().value()[..]),
            (written, password.as_bytes())
        );

        me.put("/task/2", password).await?;
        within("the next event", events.next())
            .await?
            .context("the watch has ended")??;
    }
    Ok(())
}

/// Writes a key and checks that its watches receive exactly that.
async fn writes_arrive(client: &Client, watches: &mut [WatchEvents]) -> Result<()> {
    // A read is repeated after a broken connection, unlike a write.
    client.get("/a").await?;
    let mut written: Vec<Revision> = Vec::new();
    for value in ["1", "2", "3"] {
        written.push(client.put("/a", value).await?);
    }

    for (number, events) in watches.iter_mut().enumerate() {
        for revision in &written {
            let event = within(
                &format!("revision {revision} for watch {number}"),
                events.next(),
            )
            .await?
            .context("the watch has ended")??;
            ensure!(
                event.revision() == *revision,
                "received {event:?} instead of revision {revision}"
            );
        }
    }
    Ok(())
}

async fn watches_survive_lost_tokens(binary: &Path) -> Result<()> {
    let (mut server, root) = start(binary).await?;
    enable(&root).await?;
    let client = log_in(&server.endpoint(), ROOT, ROOT_PASSWORD).await?;
    let mut watches = vec![client.watch(KeyRange::key("/a")).await?.into_events()];
    writes_arrive(&client, &mut watches).await?;

    for by_restart in [false, true, false, true] {
        if by_restart {
            // Tokens exist only in memory.
            server.restart()?;
        } else {
            // Setting even the same password invalidates the user's tokens.
            let other = log_in(&server.endpoint(), ROOT, ROOT_PASSWORD).await?;
            other.user_change_password(ROOT, ROOT_PASSWORD).await?;
        }

        writes_arrive(&client, &mut watches).await?;
        watches.push(client.watch(KeyRange::key("/a")).await?.into_events());
        writes_arrive(&client, &mut watches).await?;
    }
    Ok(())
}

with_each_server!(
    users_and_roles_work,
    watches_survive_a_changed_password,
    watches_survive_lost_tokens
);
