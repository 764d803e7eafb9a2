//! Tests that all layers wait out outages, and report the errors that need an operator.

use std::future::pending;
use std::time::Duration;

use futures_util::future::{LocalBoxFuture, join_all, select_all};
use futures_util::{FutureExt as _, TryStreamExt as _};
use stentor_client::admin::Permission;
use stentor_client::controller::{Controller, Next, RunResult};
use stentor_client::{Client, ErrorKind, KeyRange, Result};
use tokio::time::{sleep, timeout};

use crate::harness::{TestServer, failed, soon};

const SECOND: Duration = Duration::from_secs(1);

/// A server whose user may always use `/own/`, and `/jobs/` until that is revoked.
struct Store {
    server: TestServer,
    root: Client,
    user: Client,
}

impl Store {
    async fn start() -> Store {
        let server = TestServer::with_flags(&["--bcrypt-cost=4", "--auth-token-ttl=20"]).await;
        let setup = server.client();
        setup.put("/jobs/a", "1").await.unwrap();
        for (user, roles) in [("root", &["root"][..]), ("user", &["own", "jobs"])] {
            setup.user_add(user, "secret").await.unwrap();
            for &role in roles {
                let keys = Permission::read_write(KeyRange::prefix(format!("/{role}/")));
                setup.role_add(role).await.unwrap();
                setup.role_grant_permission(role, keys).await.unwrap();
                setup.user_grant_role(user, role).await.unwrap();
            }
        }
        setup.auth_enable().await.unwrap();

        let root = server.builder().credentials("root", "secret");
        let user = server.builder().credentials("user", "secret");
        Store {
            server,
            root: root.build().unwrap(),
            user: user.build().unwrap(),
        }
    }

    async fn revoke(&self) {
        self.root.user_revoke_role("user", "jobs").await.unwrap();
    }

    async fn grant(&self) {
        self.root.user_grant_role("user", "jobs").await.unwrap();
    }
}

async fn control(controller: Controller<'_, u32>) -> Result<()> {
    controller
        .run(async |_, _| RunResult::Ok(Next::on_change()))
        .await
}

/// Runs a layer that needs `/jobs/` until it reports an error.
async fn run(layer: &str, client: &Client) -> Result<()> {
    let jobs = client.json::<u32>("/jobs/");
    match layer {
        "follow" => jobs.follow().try_for_each(async |_| Ok(())).await,
        "reflector" => Err(jobs.reflect().start().failed().await),
        "subscription" => {
            let (_, mut changes) = jobs.reflect().start().subscribe();
            loop {
                changes.changed().await?;
            }
        }
        "latest" => {
            let mut latest = jobs.latest("a").await?;
            let refused = latest.wait_for(Result::is_err).await.unwrap();
            refused.clone().map(drop)
        }
        "leading controller" => {
            control(
                jobs.controller()
                    .while_leading(&client.election("/own/leader")),
            )
            .await
        }
        "waiting controller" => {
            client.put("/own/taken/other", "").await?;
            control(
                jobs.controller()
                    .while_leading(&client.election("/own/taken")),
            )
            .await
        }
        "owner" => control(client.json("/own/sites/").controller().owns(&jobs)).await,
        "lead" => {
            client
                .election("/jobs/leader")
                .campaign("1")
                .lead(|_| pending())
                .await
        }
        "candidate" => {
            client.put("/jobs/taken/other", "1").await?;
            client
                .election("/jobs/taken")
                .campaign("1")
                .lead(|_| pending())
                .await
        }
        "observation" => {
            let leaders = client.election("/jobs/leader").observe().await?;
            leaders.try_for_each(async |_| Ok(())).await
        }
        "registration" => Err(client.register("/jobs/me", "1").await?.failed().await),
        _ => unreachable!(),
    }
}

const LAYERS: [&str; 11] = [
    "follow",
    "reflector",
    "subscription",
    "latest",
    "leading controller",
    "waiting controller",
    "owner",
    "lead",
    "candidate",
    "observation",
    "registration",
];

/// Runs the layers for a time in which none may report an error.
async fn undisturbed(layers: &mut [LocalBoxFuture<'_, Result<()>>], time: Duration) {
    if let Ok((ended, index, _)) = timeout(time, select_all(layers)).await {
        panic!("{}: {ended:?}", LAYERS[index]);
    }
}

#[tokio::test(start_paused = true)]
async fn every_layer_reports_a_revoked_permission() {
    let store = Store::start().await;
    let election = store.root.election("/own/leader");
    let mut layers = LAYERS.map(|layer| run(layer, &store.user).boxed_local());
    undisturbed(&mut layers, 3 * SECOND).await;
    assert!(election.leader().await.unwrap().is_some());

    store.revoke().await;
    let ends = join_all(layers.map(|layer| timeout(15 * SECOND, layer))).await;

    let mut silent = Vec::new();
    for (layer, end) in LAYERS.iter().zip(ends) {
        match end {
            Ok(reported) => failed(reported, ErrorKind::PermissionDenied),
            Err(_) => silent.push(layer),
        }
    }
    assert!(silent.is_empty(), "{silent:?}");
    assert_eq!(election.leader().await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn no_layer_reports_an_outage_an_expired_token_or_a_replaced_role() {
    let store = Store::start().await;
    let mut layers = LAYERS.map(|layer| run(layer, &store.user).boxed_local());
    undisturbed(&mut layers, 3 * SECOND).await;

    // Tokens and leases expire meanwhile.
    store.server.network.refuse_connections(true);
    store.server.network.cut();
    undisturbed(&mut layers, 40 * SECOND).await;
    store.server.network.refuse_connections(false);
    undisturbed(&mut layers, 15 * SECOND).await;

    for _ in 0..2 {
        store.revoke().await;
        undisturbed(&mut layers, 2 * SECOND).await;
        store.grant().await;
        undisturbed(&mut layers, 15 * SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn layers_recover_when_the_permission_returns() {
    let store = Store::start().await;
    let mut latest = store.user.latest("/jobs/a").await.unwrap();
    let registration = store.user.register("/jobs/me", "1").await.unwrap();
    let mut leaders = store.user.election("/jobs/leader").observe().await.unwrap();
    assert_eq!(leaders.try_next().await.unwrap(), Some(None));
    sleep(SECOND).await;

    store.revoke().await;
    soon(latest.wait_for(Result::is_err)).await.unwrap();
    soon(registration.failed()).await;
    failed(soon(leaders.try_next()).await, ErrorKind::PermissionDenied);
    store.root.delete("/jobs/me").await.unwrap();

    store.grant().await;
    soon(latest.wait_for(Result::is_ok)).await.unwrap();
    store.root.put("/jobs/leader/1", "").await.unwrap();
    while !matches!(soon(leaders.next()).await.unwrap(), Ok(Some(_))) {}
    sleep(5 * SECOND).await;
    assert!(store.root.get("/jobs/me").await.unwrap().is_some());
    assert!(registration.failed().now_or_never().is_none());
}
