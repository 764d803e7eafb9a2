//! Runs the client's example programs while their server is killed and restarted. Each must still reach its result.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use stentor_client::{Client, Entry, KeyRange, Snapshot};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use super::process::Fixture;
use crate::common::fixture::{at, within};

#[path = "../../../../client/examples/config.rs"]
mod config;
#[path = "../../../../client/examples/controller.rs"]
mod controller;
#[path = "../../../../client/examples/copy.rs"]
mod copy;
#[path = "../../../../client/examples/leader.rs"]
mod leader;
#[path = "../../../../client/examples/service.rs"]
mod service;
#[path = "../../../../client/examples/watches.rs"]
mod watches;

// Where the server is killed while it writes, etcd 3.5.1 may lose data (etcd issues 13766 and 14370).
with_each_server!(
    the_controller_keeps_all_routes since 36,
    instances_see_each_other since 35,
    settings_are_applied_in_order since 35,
    each_invoice_is_sent_once since 36,
    all_keys_are_copied since 36,
    each_user_gets_all_messages since 35,
);

/// The URL of each site, by its name.
type RouteTable = BTreeMap<String, String>;

/// Writes a site, and adds the route that the controller must derive from it to `expected`.
async fn put_site(client: &Client, expected: &mut RouteTable, name: u16, port: u16) -> Result<()> {
    expected.insert(format!("{name:02}"), format!("http://a:{port}"));

    let site = controller::Site {
        host: "a".to_owned(),
        port,
    };
    let sites = client.json::<controller::Site>("/sites/");
    sites.put(format!("{name:02}"), &site).await?;
    Ok(())
}

fn content(routes: &Snapshot<Entry<String>>) -> RouteTable {
    routes
        .iter()
        .map(|route| (text(route.pair().key()), route.value().clone()))
        .collect()
}

async fn the_controller_keeps_all_routes(binary: &Path) -> Result<()> {
    const SITES: u16 = 60;
    let mut fixture = Fixture::start(binary).await?;
    let (stop, stopped) = oneshot::channel::<()>();
    let client = fixture.client.clone();
    let running = tokio::spawn(async move { controller::run(&client, stopped).await });
    let sites = fixture.client.json::<controller::Site>("/sites/");
    let routes = fixture.client.json::<String>("/routes/").reflect().start();

    let mut expected = BTreeMap::new();
    for name in 0..SITES {
        put_site(&fixture.client, &mut expected, name, 80).await?;
    }
    within(
        "all routes",
        routes.wait_until(|routes| routes.len() == usize::from(SITES)),
    )
    .await??;

    // Changes before and after the restart. The controller still processes the first ones when the server is killed.
    for name in (0..SITES).step_by(2) {
        put_site(&fixture.client, &mut expected, name, 81).await?;
    }
    fixture.kill_and_restart().await?;
    for name in (0..SITES).step_by(3) {
        put_site(&fixture.client, &mut expected, name, 82).await?;
    }
    for name in (0..SITES).step_by(5) {
        sites.delete(format!("{name:02}")).await?;
        expected.remove(&format!("{name:02}"));
    }
    within(
        "the right routes",
        routes.wait_until(|routes| content(routes) == expected),
    )
    .await??;

    // Routes that somebody else changes are repaired.
    fixture.client.delete("/routes/01").await?;
    let damaged = fixture.client.put("/routes/02", "\"elsewhere\"").await?;
    let repaired =
        routes.wait_until(|routes| routes.revision() > damaged && content(routes) == expected);
    within("the repaired routes", repaired).await??;

    stop.send(()).ok().context("the controller has ended")?;
    within("the end", running).await???;
    Ok(())
}

/// Starts an instance of the service. Returns its task, and the instances that it sees.
fn start_instance(
    client: Client,
    address: &'static str,
) -> (
    JoinHandle<stentor_client::Result<()>>,
    watch::Receiver<Vec<String>>,
) {
    let (show, shown) = watch::channel(Vec::new());
    let run = async move {
        service::run(&client, address, address, |instances| {
            show.send_replace(instances);
        })
        .await
    };
    (tokio::spawn(run), shown)
}

async fn instances_see_each_other(binary: &Path) -> Result<()> {
    let mut fixture = Fixture::start(binary).await?;
    let (first, mut seen_by_first) = start_instance(fixture.client.clone(), "a");
    let (second, mut seen_by_second) = start_instance(fixture.client.clone(), "b");
    within(
        "two instances",
        seen_by_first.wait_for(|seen| *seen == ["a", "b"]),
    )
    .await??;

    fixture.kill_and_restart().await?;
    let (third, mut seen_by_third) = start_instance(fixture.client.clone(), "c");
    for seen in [&mut seen_by_first, &mut seen_by_second, &mut seen_by_third] {
        within(
            "three instances",
            seen.wait_for(|seen| *seen == ["a", "b", "c"]),
        )
        .await??;
    }

    first.abort();
    within(
        "two instances",
        seen_by_third.wait_for(|seen| *seen == ["b", "c"]),
    )
    .await??;
    ensure!(
        !second.is_finished() && !third.is_finished(),
        "they run until they are stopped"
    );
    Ok(())
}

fn settings(limit: u32) -> config::Settings {
    config::Settings {
        limit,
        greeting: "Hello".to_owned(),
    }
}

async fn next_settings(
    applied: &mut mpsc::UnboundedReceiver<config::Settings>,
) -> Result<config::Settings> {
    within("settings", applied.recv())
        .await?
        .context("it has ended")
}

async fn settings_are_applied_in_order(binary: &Path) -> Result<()> {
    let mut fixture = Fixture::start(binary).await?;
    let (apply, mut applied) = mpsc::unbounded_channel();
    let client = fixture.client.clone();
    let running =
        tokio::spawn(
            async move { config::run(&client, |settings| drop(apply.send(settings))).await },
        );
    assert_eq!(
        next_settings(&mut applied).await?,
        config::Settings::default()
    );

    let stored = fixture.client.json("/config/");
    stored.put("app", &settings(1)).await?;
    assert_eq!(next_settings(&mut applied).await?, settings(1));

    fixture.put("/config/app", "a typo").await?;
    fixture.kill_and_restart().await?;
    stored.put("app", &settings(2)).await?;
    assert_eq!(next_settings(&mut applied).await?, settings(2));
    stored.delete("app").await?;
    assert_eq!(
        next_settings(&mut applied).await?,
        config::Settings::default()
    );

    fixture.client.close().await?;
    within("the end", running).await???;
    Ok(())
}

async fn each_invoice_is_sent_once(binary: &Path) -> Result<()> {
    const INVOICES: u32 = 300;
    let mut fixture = Fixture::start(binary).await?;
    let programs = ["one", "two"].map(|name| {
        let client = fixture.client.clone();
        tokio::spawn(async move { leader::run(&client, name, INVOICES).await })
    });

    let invoices = fixture
        .client
        .reflect(KeyRange::prefix("/invoices/"))
        .start();
    within(
        "some invoices",
        invoices.wait_until(|invoices| invoices.len() >= 50),
    )
    .await??;

    fixture.kill_and_restart().await?;
    for program in programs {
        within("the end", program).await???;
    }

    let invoices = fixture.client.list(KeyRange::prefix("/invoices/")).await?;
    let numbers: Vec<_> = invoices
        .pairs()
        .iter()
        .map(|invoice| text(invoice.key()))
        .collect();
    let expected: Vec<_> = (1..=INVOICES)
        .map(|number| format!("/invoices/{number:06}"))
        .collect();
    assert_eq!(numbers, expected);
    ensure!(
        invoices
            .pairs()
            .iter()
            .all(|invoice| invoice.version() == 1),
        "an invoice was sent twice"
    );
    Ok(())
}

async fn all_keys_are_copied(binary: &Path) -> Result<()> {
    const KEYS: usize = 20_000;
    let mut fixture = Fixture::start(binary).await?;
    let [old, new] = ["/old/", "/new/"].map(|prefix| fixture.client.namespaced(prefix));
    old.put_all((0..KEYS).map(|n| (format!("{n:05}"), format!("value {n}"))))
        .await?;

    let running = tokio::spawn({
        let (old, new) = (old.clone(), new.clone());
        async move { copy::run(&old, &new).await }
    });
    let copied = new.reflect(KeyRange::all()).start();
    within(
        "some copies",
        copied.wait_until(|copied| !copied.is_empty()),
    )
    .await??;

    fixture.kill_and_restart().await?;
    // Later changes are not copied.
    old.put("00000", "changed").await?;
    let (keys, revision) = within("the end", running).await???;
    ensure!(keys == KEYS, "{keys} keys were copied");

    let original = old.list(KeyRange::all()).at(revision).await?;
    let copy = new.list(KeyRange::all()).await?;
    let original = original.into_iter().map(|pair| pair.into_parts());
    let copy = copy.into_iter().map(|pair| pair.into_parts());
    ensure!(original.eq(copy), "the copy is different");
    Ok(())
}

async fn each_user_gets_all_messages(binary: &Path) -> Result<()> {
    const USERS: usize = 2000;
    let mut fixture = Fixture::start(binary).await?;
    let begin = fixture.put("/begin", "").await?;
    let (deliver, mut delivered) = mpsc::unbounded_channel();
    let client = fixture.client.clone();
    let running =
        tokio::spawn(async move { watches::run(&client, USERS, at(begin), deliver).await });

    send_to_all(&fixture.client, USERS, "1").await?;
    send_to_all(&fixture.client, USERS, "2").await?;
    // The first messages are still being delivered.
    within("a message", delivered.recv())
        .await?
        .context("it has ended")?;
    fixture.kill_and_restart().await?;
    let client = fixture.client.clone();
    send_to_all(&client, USERS, "3").await?;

    let mut received = vec![String::new(); USERS];
    for _ in 1..3 * USERS {
        let (user, message) = within("a message", delivered.recv())
            .await?
            .context("it has ended")?;
        received[user] += &message;
    }
    // The first message of one user was received before the restart.
    let complete = received
        .iter()
        .filter(|messages| *messages == "123")
        .count();
    ensure!(
        complete == USERS - 1 && received.contains(&"23".to_owned()),
        "{complete} users got all messages in order"
    );

    client.close().await?;
    ensure!(
        within("the end", running).await??.is_err(),
        "a closed client is reported"
    );
    Ok(())
}

async fn send_to_all(client: &Client, users: usize, message: &str) -> Result<()> {
    let messages = (0..users).map(|user| (inbox(user), message));
    client.put_all(messages).await?;
    Ok(())
}

fn inbox(user: impl Display) -> String {
    format!("/inbox/{user}")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
