//! Tests the effects of dropping a future at every point where it can be suspended.

mod lease;
mod maintenance;
mod reflector;

use std::future::{IntoFuture, poll_fn};
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use stentor_client::stm::Transaction;
use stentor_client::txn::put;
use stentor_client::{Conditional, ErrorKind, KeyRange, WatchItem};

use crate::harness::{TestServer, soon, until};

/// Polls a future up to `times` times, then drops it. Returns `None` if it was not ready.
async fn polled<F: IntoFuture>(times: usize, future: F) -> Option<F::Output> {
    let mut future = pin!(future.into_future());
    let mut left = times;
    poll_fn(|cx| {
        if left == 0 {
            return Poll::Ready(None);
        }
        left -= 1;
        future.as_mut().poll(cx).map(Some)
    })
    .await
}

/// Runs a future repeatedly, and drops it after one poll, after two, and so on, until it is ready. Returns its output
/// and the number of drops. Calls `check` after each drop.
async fn dropped_everywhere<F: IntoFuture>(
    mut make: impl FnMut() -> F,
    mut check: impl AsyncFnMut(),
) -> (F::Output, usize) {
    for times in 1.. {
        if let Some(output) = soon(polled(times, make())).await {
            return (output, times - 1);
        }
        check().await;
    }
    unreachable!("it is ready at some time");
}

fn nothing() -> impl AsyncFnMut() {
    async || {}
}

#[tokio::test(start_paused = true)]
async fn cancelled_connects_leave_no_open_connection() {
    let server = TestServer::start().await;
    // The client logs in and learns that the server has authentication disabled.
    let connect = || server.builder().credentials("root", "secret").connect();
    let closed = async || until(|| server.network.connections() == 0).await;
    let (client, drops) = dropped_everywhere(connect, closed).await;
    assert!(
        drops >= 1 && server.network.accepted() >= 2,
        "{drops} {}",
        server.network.accepted()
    );
    client.unwrap().put("a", "1").await.unwrap();
    closed().await;
}

#[tokio::test(start_paused = true)]
async fn watch_next_is_cancel_safe() {
    let server = TestServer::start().await;
    let client = server.client();
    let mut watch = client.watch(KeyRange::prefix("k")).await.unwrap();

    let mut revisions = Vec::new();
    let mut drops = 0;
    for n in 0..50 {
        if n == 25 {
            server.network.cut();
        }

        // Dropped after it is woken once or twice.
        let key = format!("k{n}");
        let (mut taken, last) =
            tokio::join!(soon(polled(1 + n % 2, watch.next())), server.put(&key, "v"));
        loop {
            match taken {
                Some(item) => match item.unwrap().unwrap() {
                    WatchItem::Events(batch) => {
                        revisions.extend(batch.iter().map(|e| e.revision().get()))
                    }
                    other => panic!("{other:?}"),
                },
                None => drops += 1,
            }
            if revisions.last() == Some(&last.get()) {
                break;
            }
            taken = soon(polled(2, watch.next())).await;
        }
    }

    assert_eq!(revisions, (2..=51).collect::<Vec<_>>());
    assert!(drops >= 25, "{drops}");
}

#[tokio::test(start_paused = true)]
async fn cancelled_watches_leave_no_watcher() {
    let server = TestServer::start().await;
    let client = server.client();
    let begin = || client.watch(KeyRange::all());
    let gone = async || until(|| client.status().watchers == 0).await;
    let (watch, drops) = dropped_everywhere(begin, gone).await;
    assert!(drops >= 1, "{drops}");
    assert_eq!(client.status().watchers, 1);
    drop(watch);
    gone().await;
}

#[tokio::test(start_paused = true)]
async fn cancelled_writes_are_atomic() {
    let server = TestServer::start().await;
    let client = server.client();
    let value = async |key: &str| {
        client
            .get(key)
            .await
            .unwrap()
            .map(|kv| kv.value_str().unwrap().to_owned())
    };

    server.put("a", "old").await;
    let is_either = async || {
        let found = value("a").await;
        assert!(matches!(found.as_deref(), Some("old" | "new")), "{found:?}");
    };
    let (put, drops) = dropped_everywhere(|| client.put("a", "new"), is_either).await;
    assert!(put.is_ok() && drops >= 1, "{drops}");
    assert_eq!(value("a").await.as_deref(), Some("new"));

    // A conditional write is applied at most once.
    let revision = server.revision();
    let once = async || {
        let moved = server.revision() - revision;
        assert!(moved <= 1, "{moved} writes of one");
    };
    let (created, drops) = dropped_everywhere(|| client.create("b", "1"), once).await;
    assert!(drops >= 1 && created.is_ok(), "{drops}");
    assert_eq!(
        (value("b").await.as_deref(), server.revision() - revision),
        (Some("1"), 1)
    );

    let (deleted, drops) = dropped_everywhere(|| client.delete("b"), nothing()).await;
    assert!(deleted.is_ok() && drops >= 1, "{drops}");
    assert_eq!(value("b").await, None);

    assert!(
        client
            .status()
            .endpoints
            .iter()
            .all(|endpoint| endpoint.problem.is_none()),
        "{:?}",
        client.status()
    );
}

#[tokio::test(start_paused = true)]
async fn cancelled_conditional_writes_are_applied_at_most_once() {
    let server = TestServer::start().await;
    let client = server.client();
    let known = server.put("a", "old").await;

    let (replaced, drops) =
        dropped_everywhere(|| client.replace("a", "new", known), nothing()).await;
    let now = client.get("a").await.unwrap().unwrap();
    assert_eq!((now.value_str(), now.version()), (Some("new"), 2));
    match replaced.unwrap() {
        Conditional::Done(revision) => assert_eq!(revision, now.mod_revision()),
        // A dropped call has written the value.
        Conditional::Lost(found) => assert_eq!(found.as_ref(), Some(&now)),
    }
    assert!(drops >= 1, "{drops}");

    let (removed, drops) = dropped_everywhere(
        || client.delete_unchanged("a", now.mod_revision()),
        nothing(),
    )
    .await;
    assert!(
        matches!(removed, Ok(Conditional::Done(_) | Conditional::Lost(None))) && drops >= 1,
        "{removed:?} {drops}"
    );
    assert_eq!(client.get("a").await.unwrap(), None);
    assert_eq!(server.revision(), known.get() + 2);
}

#[tokio::test(start_paused = true)]
async fn cancelled_compactions_are_atomic() {
    let server = TestServer::start().await;
    let client = server.client();
    let old = server.put("a", "old").await;
    let new = server.put("a", "new").await;

    let is_compacted = async || match client.get("a").at(old).await {
        Ok(pair) => {
            assert_eq!(pair.unwrap().value_str(), Some("old"));
            false
        }
        Err(error) => {
            assert_eq!(error.kind(), ErrorKind::Compacted, "{error}");
            true
        }
    };
    let is_either = async || {
        is_compacted().await;
    };

    let (compacted, drops) = dropped_everywhere(|| client.compact(new).physical(), is_either).await;
    // A dropped call may have compacted the history.
    let is_done = compacted
        .as_ref()
        .err()
        .is_none_or(|error| error.kind() == ErrorKind::Compacted);
    assert!(is_done && drops >= 1, "{compacted:?} {drops}");

    assert!(is_compacted().await);
    assert_eq!(
        client.get("a").await.unwrap().unwrap().value_str(),
        Some("new")
    );
}

#[tokio::test(start_paused = true)]
async fn reads_and_pages_are_cancel_safe() {
    let server = TestServer::start().await;
    for n in 0..25 {
        server.put(&format!("k{n:02}"), "v").await;
    }
    let client = server.client();

    let (read, drops) = dropped_everywhere(|| client.get("k00"), nothing()).await;
    assert!(read.unwrap().is_some() && drops >= 1, "{drops}");

    let (list, drops) = dropped_everywhere(
        || client.list(KeyRange::prefix("k")).page_entries(10),
        nothing(),
    )
    .await;
    assert!(drops >= 1, "{drops}");
    assert_eq!(list.unwrap().pairs().len(), 25);

    let mut pages = client.list(KeyRange::prefix("k")).page_entries(10).pages();
    let mut keys = Vec::new();
    let mut times = 1;
    let mut drops = 0;
    loop {
        match soon(polled(times, pages.next())).await {
            Some(Some(page)) => {
                keys.extend(
                    page.unwrap()
                        .iter()
                        .map(|kv| kv.key_str().unwrap().to_owned()),
                );
                times = 0;
            }
            Some(None) => break,
            None => drops += 1,
        }

        times += 1;
        if !keys.is_empty() {
            // This key is newer than the list, so the list must not contain it.
            server.put("k99", "v").await;
        }
    }

    assert_eq!(
        keys,
        (0..25).map(|n| format!("k{n:02}")).collect::<Vec<_>>()
    );
    assert!(drops >= 3, "{drops}");
}

#[tokio::test(start_paused = true)]
async fn endpoint_sync_is_cancel_safe() {
    let server = TestServer::start().await;
    let client = server.client();
    let (synced, drops) = dropped_everywhere(
        || client.sync_endpoints(),
        async || {
            assert!(!client.status().endpoints.is_empty());
        },
    )
    .await;
    assert!(synced.is_ok() && drops >= 1, "{synced:?} {drops}");
}

#[tokio::test(start_paused = true)]
async fn transactions_are_never_seen_in_part() {
    let server = TestServer::start().await;
    let client = server.client();
    let values = async |prefix: &str| -> Vec<_> {
        let pairs = client.list(KeyRange::prefix(prefix)).await.unwrap();
        pairs
            .into_iter()
            .map(|pair| pair.value_str().unwrap().parse::<usize>().unwrap())
            .collect()
    };

    let mut runs = 0;
    let write = || {
        runs += 1;
        client
            .txn()
            .then(put("t/a", runs.to_string()))
            .then(put("t/b", runs.to_string()))
    };
    let both = async || {
        let values = values("t/").await;
        assert!(
            values.is_empty() || values.len() == 2 && values[0] == values[1],
            "{values:?}"
        );
    };

    let (written, drops) = dropped_everywhere(write, both).await;
    assert!(written.is_ok() && drops >= 1, "{drops}");
    assert_eq!(values("t/").await, [drops + 1; 2]);

    let count = || {
        client.stm(async |t: Transaction| {
            let counted = t.get("s/n").await?.map_or(0, |n| {
                std::str::from_utf8(&n).unwrap().parse::<usize>().unwrap()
            });
            t.put("s/n", (counted + 1).to_string());
            Ok(())
        })
    };

    let (counted, drops) = dropped_everywhere(count, nothing()).await;
    assert!(counted.is_ok() && drops >= 2, "{drops}");
    let [counted] = values("s/").await[..] else {
        panic!("it was written")
    };
    assert!(
        (1..=drops + 1).contains(&counted),
        "{counted} of {drops} runs and one"
    );
}

#[tokio::test(start_paused = true)]
async fn cancelled_bulk_puts_write_a_prefix_of_the_pairs() {
    let server = TestServer::start().await;
    let client = server.client();
    let pairs: Vec<_> = (0..50).map(|n| (format!("p/{n:02}"), "v")).collect();

    let found = async || {
        let list = client
            .list(KeyRange::prefix("p/"))
            .keys_only()
            .await
            .unwrap()
            .into_pairs();
        assert!(
            list.iter()
                .zip(&pairs)
                .all(|(found, (key, _))| found.key() == key.as_bytes()),
            "{list:?}"
        );
        list.len()
    };
    let in_order = async || {
        found().await;
    };

    let (put, drops) =
        dropped_everywhere(|| client.put_all(pairs.clone()).batch(10), in_order).await;
    assert!(put.is_ok() && drops >= 5, "{drops}");
    assert_eq!(found().await, 50);
}

#[tokio::test(start_paused = true)]
async fn cancelled_election_calls_are_safe() {
    let server = TestServer::start().await;
    let client = server.client();
    let election = client.election("/lead");
    let leader = async || {
        election
            .leader()
            .await
            .unwrap()
            .map(|leader| leader.value_str().unwrap().to_owned())
    };

    let leads = soon(election.campaign("me")).await.unwrap();
    let is_either = async || {
        let leader = leader().await;
        assert!(
            matches!(leader.as_deref(), Some("me" | "me, busy")),
            "{leader:?}"
        );
    };
    let (proclaimed, drops) = dropped_everywhere(|| leads.proclaim("me, busy"), is_either).await;
    assert!(proclaimed.is_ok() && drops >= 1, "{drops}");
    assert_eq!(leader().await.as_deref(), Some("me, busy"));

    let mut leads = leads;
    for times in 1.. {
        let resigned = soon(polled(times, leads.resign())).await;
        let vacant = async {
            while leader().await.is_some() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        soon(vacant).await;
        if let Some(resigned) = resigned {
            assert!(resigned.is_ok() && times > 1, "{times}");
            return;
        }
        leads = soon(election.campaign("me")).await.unwrap();
    }
}
