//! Tests of log events, as received by a subscriber.

use std::fmt::{self, Write as _};
use std::sync::{Arc, LazyLock, Mutex};

use stentor_client::controller::{Next, RunResult};
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Dispatch, Event, Level, Metadata, Subscriber};

use crate::harness::{TestServer, soon, until};

/// Keeps the events of the client at levels `INFO` and above, one per line.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<String>>);

impl Log {
    fn contains(&self, text: &str) -> bool {
        self.0.lock().unwrap().contains(text)
    }
}

struct Line(String);

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        write!(self.0, " {field}={value:?}").unwrap();
    }
}

impl Subscriber for Log {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event()
            && metadata.target().starts_with("stentor_client")
            && *metadata.level() <= Level::INFO
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = Line(event.metadata().level().to_string());
        event.record(&mut line);
        *self.0.lock().unwrap() += &(line.0 + "\n");
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

fn listen() -> (Log, tracing::subscriber::DefaultGuard) {
    // With only one subscriber, `tracing` caches globally whether the first thread is interested in an event.
    static ANOTHER: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(Log::default()));
    LazyLock::force(&ANOTHER);
    let log = Log::default();
    (log.clone(), tracing::subscriber::set_default(log))
}

#[tokio::test(start_paused = true)]
async fn leaderships_and_invalid_values_are_logged_with_full_keys() {
    let (log, _listening) = listen();
    let server = TestServer::of_cluster(1).await;
    let client = server.client().namespaced("/app/");
    server.put("/app/config/größe", "typo").await;
    let size = client
        .json::<u32>("config/")
        .latest("größe")
        .allow_invalid();
    let size = soon(size).await.unwrap();
    assert!(matches!(*size.borrow(), Ok(None)));
    assert!(
        log.contains("WARN message=can't decode a value key=\"/app/config/größe\""),
        "{}",
        log.0.lock().unwrap()
    );

    let jobs = client.json::<u32>("jobs/");
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let controller = jobs
        .controller()
        .while_leading(&client.election("leader"))
        .shutdown(stopped);
    let running = tokio::spawn(controller.run(async |_, _| RunResult::Ok(Next::on_change())));
    until(|| log.contains("INFO message=elected election=\"/app/leader\"\n")).await;
    let leader = client.election("leader").leader().await.unwrap().unwrap();
    client.delete(leader.key()).await.unwrap();
    until(|| log.contains("WARN message=leadership lost election=\"/app/leader\" reason=")).await;
    until(|| log.0.lock().unwrap().matches("message=elected").count() == 2).await;
    stop.send(()).unwrap();
    soon(running).await.unwrap().unwrap();
    assert!(
        log.contains("INFO message=resigned election=\"/app/leader\"\n"),
        "{}",
        log.0.lock().unwrap()
    );
}

#[derive(Debug, thiserror::Error)]
#[error("starting the job")]
struct NotStarted(#[source] std::io::Error);

#[tokio::test(start_paused = true)]
async fn failed_runs_are_logged_with_their_causes() {
    let (log, _listening) = listen();
    let server = TestServer::start().await;
    server.put("/jobs/a", "1").await;
    let fail = async |_, _| Err::<Next, _>(NotStarted(std::io::Error::other("disk full")));
    tokio::select! {
        ended = server.client().json::<u32>("/jobs/").controller().run(fail) => panic!("{ended:?}"),
        () = until(|| log.contains("error=starting the job: disk full")) => {}
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_that_keeps_triggering_itself_is_logged_once() {
    let (log, _listening) = listen();
    let server = TestServer::start().await;
    server.put("/jobs/a", "1").await;
    let jobs = server.client().json::<u32>("/jobs/");

    let controller = jobs.controller().run(async |_, _| -> RunResult {
        jobs.update("a", |runs| *runs = (*runs + 1).min(60)).await?;
        Ok(Next::on_change())
    });
    tokio::select! {
        ended = controller => panic!("{ended:?}"),
        () = until(|| server.revision() > 60) => {}
    }

    let warning = "triggers itself, and should write only what differs key=\"/jobs/a\"";
    assert_eq!(log.0.lock().unwrap().matches(warning).count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_longer_name_ahead_in_a_queue_is_logged() {
    let (log, _listening) = listen();
    let warnings = || log.0.lock().unwrap().matches("a longer name").count();
    let server = TestServer::start().await;
    let client = server.client().namespaced("/app/");

    let _held = client.lock("tenant/7").await.unwrap();
    client.lock("tenant/7").try_lock().await.unwrap_err();
    assert_eq!(warnings(), 0);

    client.lock("tenant").try_lock().await.unwrap_err();
    assert_eq!(warnings(), 1);
    assert!(log.contains("prefix=/app/tenant/ key=/app/tenant/7/"));

    let waiter = tokio::spawn(client.lock("tenant").into_future());
    until(|| warnings() == 2).await;
    assert!(!waiter.is_finished());
}
