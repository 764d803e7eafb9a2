//! `stentor demo`.

use std::net::TcpListener;
use std::process::Command;
use std::time::Duration;

use stentor_client::history::Moment;
use stentor_client::{Client, ErrorKind, KeyRange};
use stentor_harness::process::{Running, Signal, TIMEOUT};
use stentor_proto::introspectionpb::introspection_client::IntrospectionClient;
use stentor_proto::introspectionpb::{WatcherState, WatchersRequest};
use tokio::time::{interval, timeout};
use tonic::transport::Endpoint;

use super::{output, stentor};

/// Returns the URL of the demo, once it is ready.
fn url_of(demo: &mut Running) -> String {
    demo.find_line("URL", |line| Some(line.split_once("/ui/")?.0.to_owned()))
}

async fn start() -> (Running, Client, String) {
    let mut demo =
        Running::start(Command::new(stentor()).args(["demo", "--listen", "127.0.0.1:0"]));
    let url = url_of(&mut demo);
    (
        demo,
        Client::builder([&url])
            .call_timeout(TIMEOUT)
            .connect()
            .await
            .unwrap(),
        url,
    )
}

/// Waits until a new order has a status.
async fn until_an_order_is(status: &str, client: &Client) {
    let mut events = client
        .watch(KeyRange::prefix("/orders/"))
        .await
        .unwrap()
        .into_events();
    let found = async {
        while !String::from_utf8_lossy(events.next().await.unwrap().unwrap().kv().value())
            .contains(status)
        {}
    };
    timeout(TIMEOUT, found).await.expect(status);
}

#[tokio::test]
async fn the_demo_has_a_bad_change_with_an_author_and_recovers_when_it_is_undone() {
    let (mut demo, client, _) = start().await;
    let printed = demo.find_line("undo", |line| {
        let (_, arguments) = line.split_once("stentorctl undo ")?;
        arguments.split(' ').next()?.parse::<i64>().ok()
    });

    let versions = client
        .history()
        .versions("/config/checkout/settings")
        .read_all()
        .await
        .unwrap();
    let users: Vec<_> = versions
        .iter()
        .map(|version| version.user.as_deref().unwrap())
        .collect();
    assert_eq!(users, ["bob", "alice", "alice", "deploy-bot"]);
    assert_eq!(versions[0].kv.mod_revision().get(), printed);
    until_an_order_is("failed", &client).await;

    let before = Moment::Time(versions[0].time.unwrap() - Duration::from_secs(60));
    let mut plan = client
        .history()
        .plan_restore(KeyRange::prefix("/config/checkout/"), before)
        .await
        .unwrap();
    assert_eq!(plan.changes().len(), 3);
    plan.apply().await.unwrap();
    until_an_order_is("paid", &client).await;

    let lock = client
        .history()
        .list(KeyRange::prefix("/locks/"), Moment::Now)
        .read_all()
        .await
        .unwrap();
    assert!(
        lock.len() >= 2 && lock.iter().all(|place| place.kv.lease().is_some()),
        "{lock:?}"
    );
}

#[tokio::test]
async fn the_demo_has_one_blocked_watcher_and_a_small_quota() {
    let (_demo, client, url) = start().await;
    let mut introspection =
        IntrospectionClient::new(Endpoint::try_from(url).unwrap().connect().await.unwrap());
    let request = WatchersRequest {
        states: vec![WatcherState::Blocked.into()],
        ..Default::default()
    };

    let blocked = async {
        let mut ticks = interval(Duration::from_millis(20));
        loop {
            ticks.tick().await;
            let found = introspection
                .watchers(request.clone())
                .await
                .unwrap()
                .into_inner();
            if found.totals.unwrap().synced == 3 && found.streams.len() == 1 {
                return found.streams;
            }
        }
    };
    let streams = timeout(TIMEOUT, blocked)
        .await
        .expect("three watchers that keep up, and one that doesn't");
    assert!(
        streams[0].user_agent.starts_with("analytics/"),
        "{streams:?}"
    );

    let mut last = None;
    for _ in 0..20 {
        last = client
            .put("/uploads/video", vec![0_u8; 1_000_000])
            .await
            .err();
    }
    assert_eq!(last.map(|error| error.kind()), Some(ErrorKind::NoSpace));
}

#[test]
fn the_demo_ignores_the_environment_avoids_a_taken_port_and_leaves_nothing_behind() {
    // If this fails, another program has the port.
    let _taken = TcpListener::bind("127.0.0.1:2379");

    let directory = tempfile::tempdir().unwrap();
    let mut command = Command::new(stentor());
    command
        .arg("demo")
        .current_dir(directory.path())
        .env("TMPDIR", directory.path())
        .envs([
            ("ETCD_DATA_DIR", "data"),
            ("ETCD_LISTEN_CLIENT_URLS", "http://0.0.0.0:0"),
            ("STENTOR_LOG_OUTPUTS", "log"),
            ("STENTOR_CONFIG_FILE", "missing.yaml"),
        ]);

    let mut demo = Running::start(&mut command);
    let url = url_of(&mut demo);
    let address = url
        .strip_prefix("http://")
        .filter(|address| address.starts_with("127.0.0.1:"))
        .unwrap();

    let second = output(&["demo", "--listen", address]);
    let error = String::from_utf8_lossy(&second.stderr);
    assert!(
        second.status.code() == Some(1) && error.contains(address),
        "{second:?}"
    );

    demo.signal(Signal::INT);
    let ended = demo.end();
    assert!(
        ended.code == 0 && ended.err.is_empty() && ended.out.contains("Port 2379 is taken"),
        "{ended:?}"
    );
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
}
