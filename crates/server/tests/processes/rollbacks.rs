//! Servers that go back in time, and servers that only can't rule that out.

use std::fs;
use std::process::Command;

use stentor_client::{Client, ErrorKind, KeyRange, WatchItem};
use stentor_harness::process::{Processes, Rollback, Server, ctl_command, to_text};
use stentor_harness::programs;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::watch_client::WatchClient;
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::{RangeRequest, WatchCreateRequest, WatchRequest};
use tokio::time::timeout;
use tokio_stream::StreamExt as _;

use crate::harness::{TIMEOUT, compact, get, get_at, put, revision, serializable};
use crate::{channel, kv, retry, start, stentor};

const FAST: &[&str] = &["--heartbeat-interval=30", "--election-timeout=600"];

/// The first thing that a watcher receives after its confirmation.
#[derive(Debug, PartialEq)]
pub(super) enum Outcome {
    /// An event with this value.
    Event(String),
    Compacted(i64),
}

pub(super) fn event(value: &str) -> Outcome {
    Outcome::Event(value.to_owned())
}

/// Watches `k` as etcd's libraries do.
pub(super) async fn watch_from(server: &Server, start_revision: i64) -> Outcome {
    let create = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
            key: "k".into(),
            start_revision,
            ..WatchCreateRequest::default()
        })),
    };
    let requests = tokio_stream::once(create).chain(tokio_stream::pending());
    let mut client = WatchClient::new(channel(server).await);
    let mut responses = client.watch(requests).await.unwrap().into_inner();

    let mut next = async || {
        let response = timeout(TIMEOUT, responses.message()).await;
        response.unwrap().unwrap().unwrap()
    };
    assert!(next().await.created);
    let response = next().await;
    match response.events.first() {
        Some(event) => Outcome::Event(to_text(&event.kv.as_ref().unwrap().value)),
        None => Outcome::Compacted(response.compact_revision),
    }
}

/// Puts `k` once the server has a leader, and returns the revision.
pub(super) async fn write(server: &Server, value: &str) -> i64 {
    current(server).await;
    let written = kv(server).await.put(put("k", value)).await;
    revision(written.unwrap().into_inner().header)
}

pub(super) async fn current(server: &Server) -> i64 {
    let kv = kv(server).await;
    let read = retry(async || kv.clone().range(get("k")).await).await;
    revision(read.into_inner().header)
}

/// Returns a stopped server at revision 5, with a copy from revision 2.
async fn with_copy() -> Server {
    let mut server = start(&[]);
    write(&server, "kept").await;
    server.copy_data().unwrap();

    server.restart().unwrap();
    for expected in 3..=5 {
        assert_eq!(write(&server, "lost").await, expected);
    }
    server.kill();
    server
}

async fn assert_watchers_are_right_or_told(server: &Server) {
    let skipped_to = current(server).await;
    assert_eq!(write(server, "new").await, skipped_to + 1);

    for _ in ["before a compaction", "after it"] {
        assert_eq!(watch_from(server, 3).await, event("new"));
        for start in [4, 6] {
            assert_eq!(
                watch_from(server, start).await,
                Outcome::Compacted(skipped_to)
            );
        }

        let newest = kv(server).await.put(put("other", "")).await.unwrap();
        compact(channel(server).await, revision(newest.into_inner().header)).await;
    }
}

#[tokio::test]
async fn a_watcher_learns_that_a_single_server_has_gone_back() {
    for script in [
        "rm -r data && cp -a copied-data data",
        "mv data newer && mv copied-data data",
        // The files are overwritten, and keep their inodes.
        "cd data/member && rm -r log store && cp -R ../../copied-data/member/. .",
        // Only the files that differ are replaced, as by rsync.
        "cd data/member && rm -r log store log.end && cd ../../copied-data/member && cp -a log store log.end ../../data/member",
    ] {
        let mut server = with_copy().await;
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).current_dir(server.path(""));
        assert!(shell.status().unwrap().success(), "{script}");

        server.restart().unwrap();
        assert!(current(&server).await > 6, "{script}");
        assert_watchers_are_right_or_told(&server).await;
    }
}

#[tokio::test]
async fn a_snapshot_of_the_machine_is_noticed_by_the_reboot() {
    let mut server = with_copy().await;
    server.roll_back(Rollback::WithoutTrace).unwrap();
    server.reboot().unwrap();
    server.restart().unwrap();
    assert_watchers_are_right_or_told(&server).await;
}

/// The operator tries an older copy, and then moves the newer directory back.
#[tokio::test]
async fn a_watcher_of_the_copy_learns_that_the_original_is_back() {
    let mut server = with_copy().await;
    let (data, aside) = (server.data_dir(), server.path("aside"));
    fs::rename(&data, &aside).unwrap();
    fs::rename(server.path("copied-data"), &data).unwrap();
    server.restart().unwrap();
    let on_copy = write(&server, "on the copy").await;

    server.kill();
    fs::remove_dir_all(&data).unwrap();
    fs::rename(&aside, &data).unwrap();
    server.restart().unwrap();
    assert_eq!(
        watch_from(&server, on_copy + 1).await,
        Outcome::Compacted(current(&server).await)
    );
}

#[tokio::test]
async fn a_needless_skip_is_harmless() {
    let mut server = start(&[]);
    write(&server, "first").await;
    let last = write(&server, "second").await;
    let client = Client::builder([server.endpoint()]).build().unwrap();
    let mut ours = client.watch(KeyRange::key("k")).await.unwrap();

    server.reboot().unwrap();
    server.restart().unwrap();
    let skipped_to = current(&server).await;
    assert!(skipped_to > last + 2, "{skipped_to}");
    // The skip grows with the age of the cluster, and that is less than an hour.
    assert!(skipped_to < 3_600 * 100_000, "{skipped_to}");

    // A crash alone skips nothing.
    server.restart().unwrap();
    assert_eq!(write(&server, "third").await, skipped_to + 1);

    assert_eq!(watch_from(&server, 2).await, event("first"));
    for start in [last + 1, skipped_to, skipped_to + 1] {
        assert_eq!(watch_from(&server, start).await, event("third"), "{start}");
    }
    let item = timeout(TIMEOUT, ours.next()).await.unwrap().unwrap();
    assert!(
        matches!(&item, Ok(WatchItem::Events(batch)) if batch.revision().get() == skipped_to + 1),
        "{item:?}"
    );

    let mut kv = kv(&server).await;
    for (at, value) in [(2, "first"), (last, "second"), (skipped_to, "second")] {
        let found = kv.range(get_at("k", at)).await.unwrap().into_inner();
        assert_eq!(found.kvs[0].value, value);
    }
    let refusal = kv.range(get_at("k", last + 1)).await.unwrap_err();
    assert_eq!(refusal.message(), EtcdError::Compacted.text());

    let mut history = ctl_command(programs::stentorctl());
    history.args(["--endpoints", &server.endpoint(), "history", "k"]);
    let listed = to_text(&history.output().unwrap().stdout);
    let revisions: Vec<i64> = listed
        .lines()
        .filter_map(|line| line.split_whitespace().next()?.parse().ok())
        .collect();
    assert_eq!(revisions, [skipped_to + 1, last, 2], "{listed}");

    // A job that keeps the last 100 revisions names a skipped one.
    compact(channel(&server).await, skipped_to - 99).await;
    kv.range(get_at("k", skipped_to)).await.unwrap();
    let mut too_early = ctl_command(programs::stentorctl());
    too_early.args(["--endpoints", &server.endpoint(), "get", "k", "--at", "1h"]);
    let refusal = to_text(&too_early.output().unwrap().stderr);
    assert!(refusal.contains("history starts at"), "{refusal}");
    assert_eq!(watch_from(&server, last + 1).await, event("third"));
}

#[tokio::test]
async fn a_relay_passes_a_skip_and_refuses_what_its_source_refuses() {
    let mut server = start(&[]);
    let last = write(&server, "before").await;
    let early = Server::start_relay(stentor(), &server.endpoint(), &[]).unwrap();

    server.reboot().unwrap();
    server.restart().unwrap();
    let skipped_to = current(&server).await;
    let late = Server::start_relay(stentor(), &server.endpoint(), &[]).unwrap();

    // No event shows the skip.
    for relay in [&early, &late] {
        let kv = kv(relay).await;
        retry(async || {
            let found = kv.clone().range(serializable("k")).await?.into_inner();
            anyhow::ensure!(revision(found.header) == skipped_to);
            Ok(())
        })
        .await;
    }

    write(&server, "after").await;
    for relay in [&early, &late] {
        assert_eq!(watch_from(relay, last + 1).await, event("after"));
        assert_eq!(
            watch_from(relay, last + 2).await,
            Outcome::Compacted(skipped_to)
        );
        assert_eq!(relay.logged("starting again with an empty store"), 0);
    }
}

fn start_three() -> Vec<Server> {
    let mut three = Processes::new(stentor(), 3, FAST).unwrap().start().unwrap();
    std::mem::take(&mut three.servers)
}

/// Waits until the cluster has epochs, and all members vouch.
async fn until_all_vouch(three: &[Server]) {
    for server in three {
        retry(async || {
            let request = RangeRequest {
                with_epoch: true,
                ..get("k")
            };
            let header = kv(server).await.range(request).await?.into_inner().header;
            anyhow::ensure!(header.unwrap().epoch != 0);
            anyhow::ensure!(server.member_dir().join("boot").exists());
            Ok(())
        })
        .await;
    }
}

#[tokio::test]
async fn only_a_reboot_of_most_members_at_once_skips_revisions() {
    let mut three = start_three();
    let mut expected = write(&three[0], "").await;

    for member in 0..3 {
        until_all_vouch(&three).await;
        three[member].reboot().unwrap();
        // A reboot takes longer than an election.
        current(&three[(member + 1) % 3]).await;
        three[member].restart().unwrap();
        expected += 1;
        assert_eq!(write(&three[member], "").await, expected);
    }

    until_all_vouch(&three).await;
    three.iter_mut().for_each(Server::kill);
    Server::start_all(&mut three).unwrap();
    assert_eq!(write(&three[0], "").await, expected + 1);

    three[0].kill();
    three[1].reboot().unwrap();
    three[2].reboot().unwrap();
    Server::start_all(&mut three).unwrap();
    let after_skip = write(&three[0], "after").await;
    assert_eq!(watch_from(&three[1], expected + 2).await, event("after"));
    assert_eq!(
        watch_from(&three[1], expected + 3).await,
        Outcome::Compacted(after_skip - 1)
    );
}

#[tokio::test]
async fn our_watch_notices_a_rollback_without_a_trace_after_the_store_has_passed_it() {
    let mut three = start_three();
    write(&three[0], "kept").await;
    until_all_vouch(&three).await;
    three.iter_mut().for_each(Server::kill);
    for server in &mut three {
        server.copy_data().unwrap();
    }
    Server::start_all(&mut three).unwrap();
    current(&three[0]).await;

    let endpoints = three.iter().map(Server::endpoint);
    let client = Client::builder(endpoints).build().unwrap();
    let before = client.list(KeyRange::all()).await.unwrap();
    let lost = write(&three[0], "lost").await;
    let after = client.list(KeyRange::all()).await.unwrap();

    three.iter_mut().for_each(Server::kill);
    for server in &mut three {
        server.roll_back(Rollback::WithoutTrace).unwrap();
    }
    Server::start_all(&mut three).unwrap();
    assert_eq!(write(&three[0], "new").await, lost);

    let watch_after = |list| {
        client
            .watch(KeyRange::all())
            .after(list)
            .ready_timeout(None)
    };
    let refusal = watch_after(&after).await.unwrap_err();
    assert_eq!(refusal.kind(), ErrorKind::HistoryReset);

    let mut events = watch_after(&before).await.unwrap().into_events();
    assert_eq!(events.next().await.unwrap().unwrap().kv().value(), "new");
}
