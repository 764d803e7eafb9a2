//! Tests of controllers behind a proxy that refuses some calls.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use stentor_client::controller::{Context, Controller, Next, RunResult};
use stentor_client::{Client, Election, Entry, Revision, txn};

use crate::harness::{TestListener, TestServer, soon};

/// Proxy between a client and a member.
struct Proxy {
    client: Client,
    /// Names of the refused methods.
    refused: Arc<Mutex<&'static [&'static str]>>,
    _listener: TestListener,
}

impl Proxy {
    fn new(server: &TestServer, refused: &'static [&'static str]) -> Proxy {
        let refused = Arc::new(Mutex::new(refused));
        let methods = refused.clone();
        let refuses = move |path: &str| {
            methods
                .lock()
                .unwrap()
                .iter()
                .any(|method| path.ends_with(method))
        };
        let (network, listener) = server.proxy(refuses);
        Proxy {
            client: network.client(),
            refused,
            _listener: listener,
        }
    }

    fn refuse(&self, refused: &'static [&'static str]) {
        *self.refused.lock().unwrap() = refused;
    }
}

/// Runs a controller until it has run a key.
async fn first_run(controller: Controller<'_, u32>) {
    let ran = tokio::sync::Notify::new();
    let handler = async |_, _| -> RunResult {
        ran.notify_one();
        Ok(Next::on_change())
    };
    tokio::select! {
        ended = controller.run(handler) => panic!("{ended:?}"),
        () = soon(ran.notified()) => {}
    }
}

async fn elected(election: &Election) {
    while election.leader().await.unwrap().is_none() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn controllers_start_without_progress_notifications() {
    let server = TestServer::start().await;
    server.put("/jobs/a", "1").await;
    server.put("/jobs/typo", "not a number").await;
    // The client doesn't rely on the progress notifications of a server of unknown version.
    let proxy = Proxy::new(&server, &["/Status"]);
    let election = proxy.client.election("/leader");
    first_run(
        proxy
            .client
            .json("/jobs/")
            .controller()
            .while_leading(&election),
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn controllers_start_although_a_comparison_fails() {
    let server = TestServer::start().await;
    server.put("/jobs/a", "1").await;
    let proxy = Proxy::new(&server, &[]);
    let other = proxy.client.election("/other").campaign("").await.unwrap();
    let election = proxy.client.election("/leader");

    let mut tasks = tokio::task::JoinSet::new();
    let outage = async {
        elected(&server.other_network().client().election("/leader")).await;
        // Waits for the next revision, which prevents progress notifications.
        tasks.spawn(other.lost());
        tokio::time::sleep(Duration::from_millis(500)).await;
        proxy.refuse(&["/Range"]);
        tokio::time::sleep(Duration::from_secs(1)).await;
        proxy.refuse(&[]);
    };

    let controller = proxy
        .client
        .json("/jobs/")
        .controller()
        .while_leading(&election);
    tokio::join!(first_run(controller), outage);
}

#[tokio::test(start_paused = true)]
async fn controllers_wait_through_errors_at_the_start() {
    let server = TestServer::start().await;
    server.put("/jobs/a", "1").await;
    let proxy = Proxy::new(&server, &["/Range"]);
    let repair = async {
        tokio::time::sleep(Duration::from_secs(5)).await;
        proxy.refuse(&[]);
    };
    tokio::join!(first_run(proxy.client.json("/jobs/").controller()), repair);
}

#[path = "../../examples/controller.rs"]
mod example;

#[tokio::test(start_paused = true)]
async fn the_example_repairs_its_routes_and_is_fenced() {
    let server = TestServer::start().await;
    let hand = server.other_network().client();
    let client = server.client();
    server.put("/routes/orphan", r#""http://gone:1""#).await;
    server.put("/sites/blog", r#"{"host":"a","port":1}"#).await;
    let routes = hand.json::<String>("/routes/").reflect().start();
    let is = async |url: &str, after: Revision| {
        let met = routes.wait_until(|routes| {
            let is_new = |route: &Arc<Entry<String>>| {
                route.value() == url && route.pair().mod_revision() > after
            };
            routes.len() == 1 && routes.get("blog").is_some_and(is_new)
        });
        soon(met).await.unwrap();
    };
    let script = async {
        is("http://a:1", Revision::ZERO).await;
        is("http://a:1", server.delete("/routes/blog").await).await;
        is("http://a:1", server.put("/routes/blog", "typo").await).await;

        // Writing the same route again causes no further run.
        tokio::time::sleep(Duration::from_secs(1)).await;
        let settled = server.revision();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(server.revision(), settled);

        // Another candidate takes over in the revision that changes the site.
        let election = hand.election("/leader/routes");
        let leader = election.leader().await.unwrap().unwrap();
        let usurp = hand
            .txn()
            .then(txn::put("/leader/routes/other", ""))
            .then(txn::put("/sites/blog", r#"{"host":"b","port":1}"#))
            .then(txn::delete(leader.key()));
        usurp.await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(routes.get("blog").unwrap().value(), "http://a:1");
        is("http://b:1", server.delete("/leader/routes/other").await).await;
    };
    tokio::select! {
        ended = example::run(&client, std::future::pending::<()>()) => panic!("{ended:?}"),
        () = script => {}
    }
}

#[tokio::test(start_paused = true)]
async fn related_keys_run_the_keys_that_they_belong_to() {
    let server = TestServer::start().await;
    let client = server.client();
    for key in ["a", "ab", "c"] {
        server.put(&format!("/jobs/{key}"), "1").await;
    }

    let (ran, mut runs) = tokio::sync::mpsc::unbounded_channel();
    let controller = client
        .json::<u32>("/jobs/")
        .controller()
        .owns(&client.json::<u32>("/parts/"))
        .watches(&client.json::<String>("/reports/"), |report, _| {
            [report.value().clone()]
        });
    // The closure owns a client and a sender.
    let handler = async move |job: Arc<Entry<u32>>, context: Context| -> RunResult {
        assert!(
            context.fenced(&client.json::<u32>("/parts/")).is_err(),
            "there is no election"
        );
        ran.send(job.key_str().unwrap().to_owned())?;
        Ok(Next::on_change())
    };

    let script = async {
        let mut expect = async |keys: &[&str]| {
            for key in keys {
                assert_eq!(soon(runs.recv()).await.unwrap(), *key);
            }
        };
        expect(&["a", "ab", "c"]).await;

        server.put("/parts/nobody", "1").await;
        server.put("/parts/ab/0/x", "1").await;
        expect(&["ab"]).await;

        server.put("/reports/1", r#""a""#).await;
        expect(&["a"]).await;
        server.put("/reports/1", r#""c""#).await;
        expect(&["a", "c"]).await;
        server.delete("/reports/1").await;
        expect(&["c"]).await;
    };

    tokio::select! {
        ended = controller.run(handler) => panic!("{ended:?}"),
        () = script => {}
    }
}

/// Runs a controller of `/jobs/` that owns `/parts/`, and returns the values of all runs.
async fn runs_of(
    server: &TestServer,
    handler: impl Fn(Client, u32) -> futures_util::future::BoxFuture<'static, RunResult> + Sync,
) -> Vec<u32> {
    server.put("/jobs/a", "1").await;
    let client = server.client();
    let runs = Mutex::new(Vec::new());
    let controller = client
        .json::<u32>("/jobs/")
        .controller()
        .owns(&client.json::<u32>("/parts/"));
    let controller = controller.run(|job, _| {
        runs.lock().unwrap().push(**job);
        // A loop would keep the paused clock from advancing.
        assert!(runs.lock().unwrap().len() < 10);
        handler(client.clone(), **job)
    });
    tokio::select! {
        ended = controller => panic!("{ended:?}"),
        () = tokio::time::sleep(Duration::from_secs(100)) => runs.lock().unwrap().clone(),
    }
}

#[tokio::test(start_paused = true)]
async fn a_state_machine_advances_by_its_own_writes() {
    async fn step(client: Client, job: u32) -> RunResult {
        if job < 4 {
            client.put("/jobs/a", (job + 1).to_string()).await?;
        }
        Ok(Next::on_change())
    }
    let server = TestServer::start().await;

    let runs = runs_of(&server, |client, job| Box::pin(step(client, job))).await;
    assert_eq!(runs, [1, 2, 3, 4]);
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_updates_an_owned_key_comes_to_rest() {
    async fn update(client: Client) -> RunResult {
        // Equal sets have different encodings.
        let parts = client.json::<HashSet<u32>>("/parts/");
        parts.update_or_insert("a", |_| (0..50).collect()).await?;
        Ok(Next::on_change())
    }
    let server = TestServer::start().await;

    let runs = runs_of(&server, |client, _| Box::pin(update(client))).await;
    assert_eq!(runs, [1, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_handler_finds_the_change_that_has_woken_it_in_the_watched_copy() {
    let server = TestServer::start().await;
    let client = server.client();
    server.put("/jobs/a", "1").await;
    let images = client.json::<u32>("/images/");

    let (ran, mut runs) = tokio::sync::mpsc::unbounded_channel();
    let controller = client
        .json::<u32>("/jobs/")
        .controller()
        .watches(&images, |_, _| ["a"]);
    let handler = async |_, context: Context| -> RunResult {
        assert!(context.watched(&client.json::<u32>("/other/")).is_err());
        let copy = context.watched(&images)?.prefix("");
        ran.send(copy.iter().map(|image| *image.value()).collect::<Vec<_>>())?;
        Ok(Next::on_change())
    };

    let script = async {
        assert!(soon(runs.recv()).await.unwrap().is_empty());
        for version in 1..=30 {
            let puts = ["/images/x", "/images/y"].map(|key| txn::put(key, version.to_string()));
            client.txn().then_all(puts).await.unwrap();
            assert_eq!(soon(runs.recv()).await.unwrap(), [version, version]);
        }

        server.put("/images/x", "invalid").await;
        assert_eq!(soon(runs.recv()).await.unwrap(), [30, 30]);
        server.delete("/images/x").await;
        assert_eq!(soon(runs.recv()).await.unwrap(), [30]);
    };
    tokio::select! {
        ended = controller.run(handler) => panic!("{ended:?}"),
        () = script => {}
    }
}
