//! Controllers of `stentor-client`, through failures of their handlers, of the server and of their leadership.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use stentor_client::controller::{Context, Next};
use stentor_client::typed::Collection;
use stentor_client::{Client, ErrorKind, KeyRange};
use stentor_testkit::TestServer;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

type Job = Arc<stentor_client::Entry<u32>>;

/// Time limit for a condition. Takes no time, since the clock is paused.
const TIMEOUT: Duration = Duration::from_secs(3600);

/// Log of the handlers, in order.
#[derive(Clone, Default)]
struct Log(watch::Sender<Vec<String>>);

impl Log {
    fn add(&self, line: String) {
        self.0.send_modify(|lines| lines.push(line));
    }

    fn lines(&self) -> Vec<String> {
        self.0.borrow().clone()
    }

    fn count(&self, line: &str) -> usize {
        self.lines().iter().filter(|logged| *logged == line).count()
    }

    /// Waits until the log ends with these lines.
    async fn ends_with(&self, end: &[&str]) -> Result {
        self.until(|lines| {
            lines.ends_with(&end.iter().map(ToString::to_string).collect::<Vec<_>>())
        })
        .await
    }

    /// Waits until the log has this line.
    async fn contains(&self, line: &str) -> Result {
        self.until(|lines| lines.iter().any(|logged| logged == line))
            .await
    }

    async fn until(&self, met: impl Fn(&[String]) -> bool) -> Result {
        let mut lines = self.0.subscribe();
        let met = tokio::time::timeout(TIMEOUT, lines.wait_for(|lines| met(lines)))
            .await
            .is_ok();
        if met {
            Ok(())
        } else {
            Err(format!("not met by {:?}", self.lines()).into())
        }
    }
}

fn jobs(client: &Client) -> Collection<u32> {
    client.json("/jobs/")
}

fn key_of(job: &Job) -> &str {
    job.pair().key_str().unwrap_or_default()
}

/// Starts a controller that logs its runs. Returns its task, and the sender that shuts it down.
fn start(
    jobs: &Collection<u32>,
    log: &Log,
) -> (JoinHandle<stentor_client::Result<()>>, oneshot::Sender<()>) {
    let (stop, stopped) = oneshot::channel();
    let controller = jobs.controller().shutdown(stopped);
    let log = log.clone();

    let run = async move {
        let handler = async |job: Job, _| -> Result<Next> {
            log.add(format!("{} {}", key_of(&job), job.value()));
            Ok(Next::on_change())
        };
        let cleanup = async |job: Job, _| -> Result {
            log.add(format!("-{} {}", key_of(&job), job.value()));
            Ok(())
        };
        controller.run_with_cleanup(handler, cleanup).await
    };
    (tokio::spawn(run), stop)
}

#[tokio::test(start_paused = true)]
async fn keys_run_at_the_start_and_after_each_change() -> Result {
    let server = TestServer::start().await?;
    let jobs = jobs(&server.client());
    jobs.put("a", &1).await?;

    let log = Log::default();
    let (running, stop) = start(&jobs, &log);
    log.ends_with(&["a 1"]).await?;
    jobs.put("b", &1).await?;
    log.ends_with(&["a 1", "b 1"]).await?;

    // An invalid value is not a deletion.
    server.put("/jobs/a", "typo").await?;
    jobs.delete("b").await?;
    log.ends_with(&["b 1", "-b 1"]).await?;

    // The changes during an outage and a compaction arrive too.
    server.unreachable();
    server.put("/jobs/a", "lost").await?;
    server.put("/jobs/a", "2").await?;
    server.put("/jobs/c", "2").await?;
    server.compact().await?;
    server.restart().await?;
    server.reachable();
    log.ends_with(&["-b 1", "a 2", "c 2"]).await?;

    stop.send(()).map_err(|()| "it has ended")?;
    running.await??;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_key_runs_once_at_a_time_and_again_with_the_newest_value() -> Result {
    let server = TestServer::start().await?;
    let jobs = jobs(&server.client());
    for key in ["a", "b", "c", "d", "e"] {
        jobs.put(key, &0).await?;
    }

    let log = Log::default();
    let active = Mutex::new(BTreeMap::new());
    let handler = async |job: Job, _| -> Result<Next> {
        let key = key_of(&job).to_owned();
        {
            let mut active = active.lock().unwrap_or_else(PoisonError::into_inner);
            assert!(
                active.insert(key.clone(), *job.value()).is_none(),
                "{key} runs twice"
            );
            assert!(active.len() <= 2, "{active:?}");
            if active.len() == 2 {
                log.add("two".to_owned());
            }
        }

        tokio::time::sleep(Duration::from_secs(10)).await;
        active
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .remove(&key);
        log.add(format!("{key} {}", job.value()));
        Ok(Next::on_change())
    };

    let change = async {
        log.contains("two").await?;
        // `a` is running.
        for value in 1..=3 {
            jobs.put("a", &value).await?;
        }
        log.until(|lines| lines.contains(&"a 3".to_owned()) && lines.contains(&"e 0".to_owned()))
            .await
    };

    tokio::select! {
        ended = jobs.controller().concurrency(2).run(handler) => return Err(format!("{ended:?}").into()),
        changed = change => changed?,
    }
    assert_eq!(
        [
            log.count("a 0"),
            log.count("a 1"),
            log.count("a 2"),
            log.count("a 3")
        ],
        [1, 0, 0, 1]
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn failures_and_panics_are_retried_and_runs_are_scheduled() -> Result {
    let server = TestServer::start().await?;
    let jobs = jobs(&server.client());
    jobs.put("a", &1).await?;
    jobs.put("b", &1).await?;

    let log = Log::default();
    let begun = Instant::now();
    let handler = async |job: Job, context: Context| -> Result<Next> {
        let key = key_of(&job);
        match (key, context.failures()) {
            ("a", 0) => Err("an error")?,
            ("a", 1) => panic!("a panic"),
            ("a", failures) if failures < 15 => Err("more errors")?,
            ("a", failures) => log.add(format!("a after {failures}")),
            _ => log.add("b".to_owned()),
        }
        Ok(Next::after(Duration::from_secs(60)))
    };
    let cleaned = async |_, context: Context| -> Result {
        log.add(format!("cleanup {}", context.failures()));
        if context.failures() < 2 {
            Err("not yet".into())
        } else {
            Ok(())
        }
    };

    let done = async {
        log.contains("a after 15").await?;
        // `b` doesn't wait for the retries of `a`, and runs every minute.
        let elapsed = begun.elapsed();
        let minutes = elapsed.as_secs() as usize / 60;
        assert!(
            minutes > 0 && log.count("b").abs_diff(minutes + 1) <= 1,
            "{elapsed:?}: {:?}",
            log.lines()
        );

        jobs.delete("b").await?;
        log.contains("cleanup 2").await
    };

    tokio::select! {
        ended = jobs.controller().run_with_cleanup(handler, cleaned) => return Err(format!("{ended:?}").into()),
        done = done => done?,
    }
    assert_eq!(
        [
            log.count("cleanup 0"),
            log.count("cleanup 1"),
            log.count("cleanup 2")
        ],
        [1, 1, 1]
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn shutdown_waits_for_the_current_runs() -> Result {
    let server = TestServer::start().await?;
    let client = server.client();
    let jobs = jobs(&client);
    jobs.put("a", &1).await?;
    jobs.put("b", &1).await?;

    let log = Log::default();
    let (stop, stopped) = oneshot::channel::<()>();
    let controller = jobs
        .controller()
        .concurrency(1)
        .while_leading(&client.election("/leader"))
        .shutdown(stopped);
    let handler = async |job: Job, _| -> Result<Next> {
        log.add(format!("{} begins", key_of(&job)));
        tokio::time::sleep(Duration::from_secs(100)).await;
        log.add("ends".to_owned());
        Ok(Next::on_change())
    };

    let shutdown = async {
        log.ends_with(&["a begins"]).await?;
        stop.send(()).map_err(|()| "it has ended".into())
    };
    let (ended, shut): (_, Result) = tokio::join!(controller.run(handler), shutdown);
    ended?;
    shut?;

    assert_eq!(log.lines(), ["a begins", "ends"]);
    assert!(
        client.election("/leader").leader().await?.is_none(),
        "it has resigned"
    );

    // A closed client ends a controller with an error.
    let (running, _stop) = start(&jobs, &log);
    log.ends_with(&["b 1"]).await?;
    client.close().await?;
    assert!(
        running
            .await?
            .is_err_and(|error| matches!(error.kind(), ErrorKind::Closed))
    );
    Ok(())
}

/// Starts a controller that runs while it leads, and takes an hour for each key.
fn start_candidate(
    client: &Client,
    name: &'static str,
    log: &Log,
) -> JoinHandle<stentor_client::Result<()>> {
    let jobs = jobs(client);
    let campaign = client.election("/leader").campaign(name);
    let log = log.clone();

    tokio::spawn(async move {
        let handler = async |job: Job, context: Context| -> Result<Next> {
            let led = context
                .leadership()
                .ok_or("no leadership")?
                .txn()
                .await
                .is_ok();
            log.add(format!("{name} {} {led}", job.value()));
            let _end = Logged(&log, name);
            tokio::time::sleep(Duration::from_secs(3600)).await;
            Ok(Next::on_change())
        };
        jobs.controller().while_leading(campaign).run(handler).await
    })
}

/// Logs when a run ends or is cancelled.
struct Logged<'a>(&'a Log, &'static str);

impl Drop for Logged<'_> {
    fn drop(&mut self) {
        self.0.add(format!("{} ends", self.1));
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_leader_runs_and_its_runs_end_with_its_leadership() -> Result {
    let server = TestServer::start().await?;
    let client = server.client();
    jobs(&client).put("a", &1).await?;
    let log = Log::default();
    let first = start_candidate(&server.client(), "first", &log);
    log.ends_with(&["first 1 true"]).await?;
    let second = start_candidate(&server.client(), "second", &log);
    let queue = client.reflect(KeyRange::prefix("/leader/")).start();
    queue.wait_until(|candidates| candidates.len() == 2).await?;

    // Delete the key of the leader, which then campaigns again, behind the second candidate.
    let leader = client
        .election("/leader")
        .leader()
        .await?
        .ok_or("there is no leader")?;
    client.delete(leader.key()).await?;
    log.contains("second 1 true").await?;
    assert_eq!(log.count("first ends"), 1);
    queue.wait_until(|candidates| candidates.len() == 2).await?;

    // The keys run again after winning again, with the newest value.
    second.abort();
    jobs(&client).put("a", &2).await?;
    log.ends_with(&["second ends", "first 2 true"]).await?;
    first.abort();
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn keys_deleted_without_a_leader_are_cleaned_up() -> Result {
    let server = TestServer::start().await?;
    let client = server.client();
    let jobs = jobs(&client);
    jobs.put("a", &1).await?;

    let log = Log::default();
    let controller = jobs.controller().while_leading(&client.election("/leader"));
    let handler = async |job: Job, _| -> Result<Next> {
        log.add(format!("run {}", job.value()));
        Ok(Next::on_change())
    };
    let cleanup = async |job: Job, _| -> Result {
        log.add(format!("clean up {}", job.value()));
        Ok(())
    };

    let outage = async {
        log.ends_with(&["run 1"]).await?;
        server.unreachable();
        // Longer than the lease lives.
        tokio::time::sleep(Duration::from_secs(60)).await;
        server.delete("/jobs/a").await?;
        server.put("/jobs/b", "2").await?;
        server.reachable();
        log.ends_with(&["run 1", "clean up 1", "run 2"]).await
    };

    tokio::select! {
        ended = controller.run_with_cleanup(handler, cleanup) => Err(format!("{ended:?}").into()),
        passed = outage => passed,
    }
}

/// External resources, one for each job.
type Resources = Mutex<std::collections::BTreeSet<String>>;

#[tokio::test(start_paused = true)]
async fn resources_of_keys_deleted_during_a_failover_are_removed_at_the_start() -> Result {
    let server = TestServer::start().await?;
    let client = server.client();
    let jobs = jobs(&client);
    jobs.put("a", &1).await?;
    server.put("/jobs/typo", "not a number").await?;

    let resources = Resources::new(["a", "deleted", "typo"].map(str::to_owned).into());
    let log = Log::default();
    let election = client.election("/leader");
    let names = || {
        resources
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .iter()
            .cloned()
            .collect::<Vec<_>>()
    };

    let controller =
        jobs.controller()
            .while_leading(&election)
            .on_start(async |jobs, context| -> Result {
                log.add(format!("start {}", context.failures()));
                match context.failures() {
                    0 => return Err("an error".into()),
                    1 => panic!("a panic"),
                    _ => {}
                }
                assert!(
                    context
                        .leadership()
                        .is_some_and(|leadership| leadership.is_held())
                );
                assert_eq!(jobs.invalid().len(), usize::from(jobs.contains_key("typo")));
                resources
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .retain(|name| jobs.contains_key(name));
                Ok(())
            });
    let handler = async |job: Job, _| -> Result<Next> {
        log.add(format!("run {}", job.value()));
        Ok(Next::on_change())
    };

    let deletions = async {
        log.ends_with(&["start 0", "start 1", "start 2", "run 1"])
            .await?;
        assert_eq!(names(), ["a", "typo"]);

        // The cleanup is not called for a key that never had a valid value. The next start notices it.
        server.delete("/jobs/typo").await?;
        jobs.put("a", &2).await?;
        log.ends_with(&["run 2"]).await?;
        let leader = election.leader().await?.ok_or("there is no leader")?;
        client.delete(leader.key()).await?;
        log.ends_with(&["run 2", "start 0", "start 1", "start 2", "run 2"])
            .await?;
        assert_eq!(names(), ["a"]);
        Ok(())
    };

    tokio::select! {
        ended = controller.run(handler) => Err(format!("{ended:?}").into()),
        passed = deletions => passed,
    }
}

#[tokio::test(start_paused = true)]
async fn a_panic_before_the_future_of_the_start_is_retried() -> Result {
    let server = TestServer::start().await?;
    let jobs = jobs(&server.client());
    jobs.put("a", &1).await?;

    let log = Log::default();
    let controller = jobs.controller().on_start(|_, context| {
        assert!(context.failures() > 0, "a panic");
        std::future::ready(Result::Ok(()))
    });
    let handler = async |_, _| -> Result<Next> {
        log.add("run".to_owned());
        Ok(Next::on_change())
    };

    tokio::select! {
        ended = controller.run(handler) => Err(format!("{ended:?}").into()),
        ran = log.ends_with(&["run"]) => ran,
    }
}

#[tokio::test(start_paused = true)]
async fn a_controller_ends_with_the_lease_that_it_was_given() -> Result {
    let server = TestServer::start().await?;
    let client = server.client();
    let jobs = jobs(&client);
    jobs.put("a", &1).await?;

    let log = Log::default();
    let lease = client.lease(Duration::from_secs(10)).await?;
    let campaign = client.election("/leader").campaign("").lease(&lease);
    let handler = async |_, _| -> Result<Next> {
        log.add("run".to_owned());
        Ok(Next::on_change())
    };

    let expire = async {
        log.ends_with(&["run"]).await?;
        server.expire_lease(&lease).await.map_err(Into::into)
    };

    let controller = tokio::time::timeout(
        TIMEOUT,
        jobs.controller().while_leading(campaign).run(handler),
    );
    let (ended, expired): (_, Result) = tokio::join!(controller, expire);
    expired?;
    assert!(ended?.is_err_and(|error| error.kind() == ErrorKind::LeaseLost));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_controller_resigns_although_a_task_keeps_its_context() -> Result {
    let server = TestServer::start().await?;
    let client = server.client();
    let jobs = jobs(&client);
    jobs.put("a", &1).await?;

    let log = Log::default();
    let (stop, stopped) = oneshot::channel::<()>();
    let kept = Mutex::new(Vec::new());
    let controller = jobs
        .controller()
        .while_leading(&client.election("/leader"))
        .shutdown(stopped);
    let handler = async |_, context| -> Result<Next> {
        kept.lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(context);
        log.add("run".to_owned());
        Ok(Next::on_change())
    };

    let shutdown = async {
        log.ends_with(&["run"]).await?;
        stop.send(()).map_err(|()| "it has ended".into())
    };
    let (ended, shut): (_, Result) = tokio::join!(controller.run(handler), shutdown);
    ended?;
    shut?;

    assert!(client.election("/leader").leader().await?.is_none());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_failing_start_ends_with_the_controller() -> Result {
    let server = TestServer::start().await?;
    let client = server.client();
    let log = Log::default();
    let (stop, stopped) = oneshot::channel::<()>();
    let controller = |client: &Client| {
        jobs(client)
            .controller()
            .on_start(async |_, context| -> Result {
                log.add(context.failures().to_string());
                Err("an error".into())
            })
    };
    let never_run = async |_, _| -> Result<Next> { panic!("the start has not succeeded") };

    let (ended, ()) = tokio::join!(
        controller(&client).shutdown(stopped).run(never_run),
        async {
            log.ends_with(&["5"]).await.unwrap();
            stop.send(()).unwrap();
        }
    );
    ended?;

    let (ended, ()) = tokio::join!(controller(&client).run(never_run), async {
        log.ends_with(&["0", "1"]).await.unwrap();
        client.close().await.unwrap();
    });
    assert!(ended.is_err_and(|error| error.kind() == ErrorKind::Closed));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn all_keys_run_again_when_the_configuration_changes() -> Result {
    let server = TestServer::start().await?;
    let client = server.client();
    let jobs = jobs(&client);
    jobs.put("a", &1).await?;
    jobs.put("b", &2).await?;

    let log = Log::default();
    let factor = client.json::<u32>("/config/").latest("factor").await?;
    let handler = async |job: Job, _| -> Result<Next> {
        let factor = factor.borrow().clone()?.map_or(1, |factor| *factor.value());
        log.add((job.value() * factor).to_string());
        Ok(Next::on_change())
    };

    let changes = async {
        log.ends_with(&["1", "2"]).await?;
        server.put("/config/factor", "10").await?;
        log.ends_with(&["1", "2", "10", "20"]).await?;
        server.delete("/config/factor").await?;
        log.ends_with(&["10", "20", "1", "2"]).await
    };

    tokio::select! {
        ended = jobs.controller().rerun_when_changed(&factor).run(handler) => Err(format!("{ended:?}").into()),
        passed = changes => passed,
    }
}

#[tokio::test(start_paused = true)]
async fn shutdown_during_an_outage_takes_one_call_timeout() -> Result {
    let server = TestServer::start().await?;
    let client = server.client();
    let jobs = jobs(&client);
    jobs.put("a", &1).await?;

    let log = Log::default();
    let (stop, stopped) = oneshot::channel::<()>();
    let controller = jobs
        .controller()
        .while_leading(&client.election("/leader"))
        .shutdown(stopped);
    let handler = async |_, _| -> Result<Next> {
        log.add("run".to_owned());
        Ok(Next::on_change())
    };

    let (ended, begun) = tokio::join!(controller.run(handler), async {
        log.ends_with(&["run"]).await.unwrap();
        server.unreachable();
        client.get("a").await.unwrap_err();
        stop.send(()).unwrap();
        Instant::now()
    });
    ended?;

    let error = client.close().await.unwrap_err();
    assert_eq!(begun.elapsed().as_secs(), 5, "the call timeout");
    assert!(
        error
            .to_string()
            .starts_with("1 lease could not be revoked and expires by itself"),
        "{error}"
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn controllers_start_although_nothing_else_changes() -> Result {
    let server = TestServer::start().await?;
    let client = server.client();
    let log = Log::default();
    for name in ["one", "two", "three", "four"] {
        client.json::<u32>(format!("/{name}/")).put("a", &1).await?;
    }

    let run = async |name: &str| {
        let election = client.election(format!("/leader/{name}"));
        let controller = client
            .json::<u32>(format!("/{name}/"))
            .controller()
            .while_leading(&election);
        let handler = async |_, _| -> Result<Next> {
            log.add(name.to_owned());
            Ok(Next::on_change())
        };
        controller.run(handler).await
    };

    let begun = Instant::now();
    tokio::select! {
        ended = async { tokio::join!(run("one"), run("two"), run("three"), run("four")) } => return Err(format!("{ended:?}").into()),
        all = log.until(|lines| lines.len() == 4) => all?,
    }
    assert!(
        begun.elapsed() < Duration::from_secs(5),
        "{:?}",
        begun.elapsed()
    );
    Ok(())
}
