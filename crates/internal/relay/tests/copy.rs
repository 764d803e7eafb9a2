//! The copy of a source must equal it at every revision, whatever happens to the connection, the source and the
//! relay.

#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use stentor_client::{Client, KeyRange, LeaseId, Revision};
use stentor_harness::in_process::TestMember;
use stentor_node::{Disks, Environment, Workers};
use stentor_proto::etcdserverpb::RangeRequest;
use stentor_proto::mvccpb::event::EventType;
use stentor_proto::mvccpb::{Event, KeyValue};
use stentor_proto::storagepb::Relayed;
use stentor_relay::{CopyError, Relay, RelayMetrics, SourceCluster};
use stentor_server::config::Config;
use stentor_server::member::Member;
use stentor_testkit::TestServer;
use tokio::task::JoinHandle;

/// Longer than any pause of the client. Takes no time, since the clock is paused.
const TIMEOUT: Duration = Duration::from_secs(120);

/// A member that copies a source, and serves no clients.
struct Copy {
    relay: Arc<Relay>,
    copying: JoinHandle<CopyError>,
    server: Member,
}

impl Copy {
    async fn start(source: &TestServer, disks: &Disks) -> Copy {
        Copy::of(SourceCluster::new(source.client()), disks).await
    }

    /// Starts a copy, and waits until it has caught up for the first time.
    async fn ready(source: &TestServer, disks: &Disks) -> Copy {
        let copy = Copy::start(source, disks).await;
        copy.relay.ready().await;
        copy
    }

    async fn of(source: SourceCluster, disks: &Disks) -> Copy {
        let mut config = Config::from_flags(&[]).unwrap();
        config.node.is_relay = true;
        config.node.cluster_id = Some(source.newest().await.unwrap().cluster_id());
        let environment = Environment {
            workers: Workers::Tasks,
            ..Environment::system()
        };
        let server = Member::new(disks.storage().unwrap(), &config, environment).unwrap();

        let relay = Relay::new(server.node.clone(), source, RelayMetrics::default());
        let copying = tokio::spawn(relay.clone().run());
        Copy {
            relay,
            copying,
            server,
        }
    }

    /// Waits until the copy has everything that the source has now.
    async fn catch_up(&self, source: &TestServer) {
        let reached = tokio::time::timeout(TIMEOUT, self.relay.reached(source.revision())).await;
        reached.unwrap_or_else(|_| {
            panic!(
                "stays at {} of {}",
                self.relay.revision(),
                source.revision()
            )
        });
    }

    /// Returns the reason why the copy can't continue.
    async fn failed(&mut self) -> CopyError {
        tokio::time::timeout(TIMEOUT, &mut self.copying)
            .await
            .expect("copying continues")
            .unwrap()
    }

    async fn end(self, disks: &Disks) {
        self.copying.abort();
        self.server.abort().await;
        disks.close();
    }

    fn pairs(&self, revision: Revision) -> Vec<KeyValue> {
        let all = RangeRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            revision: revision.get(),
            ..RangeRequest::default()
        };
        self.relay.node().view().range(&all).unwrap().kvs
    }
}

/// Starts a source whose ids and epochs are the same each time, so that only its keys can tell it from an earlier one.
async fn source_like_etcd() -> (TestMember, Client) {
    let source = TestMember::start(&[]).await;
    let port = source.port();
    let client =
        Client::builder(["source:1"]).connector(move |_| std::future::ready(port.connect()));
    (source, client.build().unwrap())
}

fn key(random: &mut StdRng) -> String {
    format!("/{}", random.random_range(0..15))
}

/// Changes the source in a random way. Returns false if it is unknown whether the change took place, or if it had no
/// effect.
async fn change(client: &Client, random: &mut StdRng) -> bool {
    let lease = LeaseId::new(random.random_range(1..4)).unwrap();
    match random.random_range(0..10) {
        0..5 => client
            .put(key(random), random.random::<u32>().to_string())
            .await
            .is_ok(),
        5 => {
            // Fails if the lease exists.
            let _ = client
                .lease_grant(Duration::from_secs(3600))
                .id(lease)
                .await;
            client.put(key(random), "leased").lease(lease).await.is_ok()
        }
        6 => client.lease_revoke(lease).await.is_ok(),
        7 => client.delete_range(KeyRange::prefix("/1")).await.is_ok(),
        8 => client
            .put_all([(key(random), "x"), ("/2/both".to_owned(), "y")])
            .await
            .is_ok(),
        _ => client.delete(key(random)).await.is_ok(),
    }
}

fn to_wire(pair: &stentor_client::KeyValue) -> KeyValue {
    KeyValue {
        key: pair.key().clone(),
        value: pair.value().clone(),
        create_revision: pair.create_revision().get(),
        mod_revision: pair.mod_revision().get(),
        version: pair.version() as i64,
        lease: pair.lease().map_or(0, |lease| lease.get()),
    }
}

/// Compares all pairs at every revision that both can read.
async fn compare(copy: &Copy, client: &Client, seed: u64) -> usize {
    let mut at = copy.relay.oldest_readable_revision();
    let newest = copy.relay.revision();
    let mut compared = 0;
    while at <= newest {
        if let Ok(list) = client.list(KeyRange::all()).at(at).await {
            let theirs = list.pairs().iter().map(to_wire);
            assert!(theirs.eq(copy.pairs(at)), "seed {seed}, revision {at}");
            compared += 1;
        }
        at = at.next();
    }
    compared
}

#[tokio::test(start_paused = true)]
async fn a_copy_equals_its_source_after_any_interruption() {
    let mut changes = 0;
    let mut compared = 0;
    let mut cuts = 0;
    let mut source_restarts = 0;
    let mut restarts = 0;
    let mut compactions = 0;
    let mut lagging = 0;

    for seed in 0..12 {
        let random = &mut StdRng::seed_from_u64(seed);
        let source = TestServer::start().await.unwrap();
        let client = source.client();
        for _ in 0..random.random_range(0..50) {
            changes += usize::from(change(&client, random).await);
        }

        let mut disks = Disks::new();
        let mut copy = Copy::start(&source, &disks).await;
        for _ in 0..25 {
            match random.random_range(0..12) {
                0 => {
                    source.cut();
                    cuts += 1;
                }
                1 => {
                    source.restart().await.unwrap();
                    source_restarts += 1;
                }
                2 => {
                    copy.end(&disks).await;
                    change(&client, random).await;
                    copy = Copy::start(&source, &disks).await;
                    restarts += 1;
                }
                3 => {
                    copy.catch_up(&source).await;
                    // Refused if nothing has changed since the last one.
                    compactions += u32::from(source.compact().await.is_ok());
                }
                _ => changes += usize::from(change(&client, random).await),
            }

            lagging += u32::from(copy.relay.revision() < source.revision());
            if copy.copying.is_finished() {
                // The first copy was interrupted.
                let error = copy.failed().await;
                assert!(matches!(error, CopyError::Incomplete), "{error}");
                copy.end(&disks).await;
                disks = Disks::new();
                copy = Copy::start(&source, &disks).await;
            }
        }

        copy.catch_up(&source).await;
        compared += compare(&copy, &client, seed).await;
        copy.end(&disks).await;
    }

    let reached = [
        changes,
        compared,
        cuts,
        source_restarts,
        restarts,
        compactions as usize,
        lagging as usize,
    ];
    assert!(reached.iter().all(|count| *count > 0), "{reached:?}");
}

#[tokio::test(start_paused = true)]
async fn lost_history_needs_a_new_copy() {
    let source = TestServer::start().await.unwrap();
    for value in ["1", "2", "3"] {
        source.put("k", value).await.unwrap();
    }
    let saved = source.save().unwrap();

    let disks = Disks::new();
    let copy = Copy::ready(&source, &disks).await;
    assert!(
        copy.relay.status().borrow().is_connected || copy.relay.revision() == source.revision()
    );
    copy.end(&disks).await;

    source.put("k", "4").await.unwrap();
    source.put("k", "5").await.unwrap();
    source.put("k", "6").await.unwrap();
    source.compact().await.unwrap();

    let mut copy = Copy::start(&source, &disks).await;
    let error = copy.failed().await;
    assert!(
        matches!(error, CopyError::Compacted) && error.needs_new_copy(),
        "{error}"
    );
    copy.end(&disks).await;

    // A new copy starts at the compacted revision.
    let disks = Disks::new();
    let mut copy = Copy::start(&source, &disks).await;
    copy.catch_up(&source).await;
    assert_eq!(copy.relay.oldest_readable_revision(), source.revision());

    // The source is restored from a backup while it is copied.
    source.restore(&saved).await.unwrap();
    let error = copy.failed().await;
    assert!(
        matches!(error, CopyError::Replaced(_)) && error.needs_new_copy(),
        "{error}"
    );
    copy.end(&disks).await;
}

#[tokio::test(start_paused = true)]
async fn a_restored_source_with_later_revisions_needs_a_new_copy() {
    for kind in [EventType::Put, EventType::Delete] {
        let source = TestServer::start().await.unwrap();
        source.put("k", "1").await.unwrap();
        let disks = Disks::new();
        let mut copy = Copy::ready(&source, &disks).await;

        // A change that the source has lost, and its next change after the restore.
        let lost = source.revision().next();
        let pair = KeyValue {
            key: "k".into(),
            create_revision: lost.get(),
            mod_revision: lost.get(),
            version: 1,
            ..KeyValue::default()
        };
        let event = Event {
            r#type: kind.into(),
            kv: Some(pair),
            prev_kv: None,
        };
        let relayed = Relayed {
            revision: lost.get(),
            events: vec![event],
            compacted: 0,
            epochs: None,
        };
        copy.relay
            .node()
            .writes
            .apply_relayed(relayed)
            .await
            .unwrap();

        source.put("new", "1").await.unwrap();
        source.cut();
        let error = copy.failed().await;
        assert!(
            matches!(error, CopyError::Restored(at) if at == lost) && error.needs_new_copy(),
            "{error}"
        );
        copy.end(&disks).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_restored_source_that_differs_only_in_an_old_value_needs_a_new_copy() {
    async fn source_with(value: &'static str) -> (TestMember, Client) {
        let (source, client) = source_like_etcd().await;
        source.put("old", value).await;
        // Pushes the key out of the recent changes, which are compared separately.
        for _ in 0..100 {
            source.put("other", "v").await;
        }
        (source, client)
    }

    let (_original, client) = source_with("1").await;
    let disks = Disks::new();
    let copy = Copy::of(SourceCluster::new(client), &disks).await;
    copy.relay.ready().await;
    copy.end(&disks).await;

    let (_restored, client) = source_with("2").await;
    let mut copy = Copy::of(SourceCluster::new(client), &disks).await;
    let error = copy.failed().await;
    assert!(
        matches!(error, CopyError::Restored(_)) && error.needs_new_copy(),
        "{error}"
    );
    copy.end(&disks).await;
}

#[tokio::test(start_paused = true)]
async fn a_copy_has_older_history_and_survives_an_unreachable_source() {
    let source = TestServer::start().await.unwrap();
    for value in 0..20 {
        source.put("k", value.to_string()).await.unwrap();
    }
    let disks = Disks::new();
    let copy = Copy::ready(&source, &disks).await;
    assert_eq!(
        (copy.relay.oldest_readable_revision(), copy.relay.revision()),
        (Revision::FIRST, source.revision())
    );
    assert_eq!(copy.pairs(Revision::new(5).unwrap())[0].value, "3");

    source.unreachable();
    assert_eq!(copy.pairs(Revision::ZERO)[0].value, "19");
    source.put("k", "new").await.unwrap();
    assert!(copy.relay.revision() < source.revision());
    source.reachable();
    copy.catch_up(&source).await;
    assert_eq!(copy.pairs(Revision::ZERO)[0].value, "new");
    copy.end(&disks).await;
}

#[tokio::test(start_paused = true)]
async fn a_large_list_is_copied_in_several_entries() {
    let source = TestServer::start().await.unwrap();
    let client = source.client();
    let value = vec![b'v'; 300 << 10];
    for n in 0..10 {
        client
            .put_all([
                (format!("/{n}"), value.clone()),
                (format!("/{n}/same revision"), b"v".to_vec()),
            ])
            .await
            .unwrap();
    }
    source.compact().await.unwrap();

    let disks = Disks::new();
    let copy = Copy::ready(&source, &disks).await;
    assert_eq!(
        (copy.relay.oldest_readable_revision(), copy.relay.revision()),
        (source.revision(), source.revision())
    );
    assert_eq!(compare(&copy, &client, 0).await, 1);

    // The first entry of the log is the new leader's. The list of 3 MB takes several more, of about 1 MiB each.
    assert!(
        copy.relay.node().leadership.committed_index() > 4,
        "{}",
        copy.relay.node().leadership.committed_index()
    );
    copy.end(&disks).await;
}

#[tokio::test(start_paused = true)]
async fn a_list_may_take_longer_than_the_source_keeps_its_history() {
    let source = TestServer::start().await.unwrap();
    let random = &mut StdRng::seed_from_u64(1);
    let client = source.client();
    let disks = Disks::new();

    // About 25 pages.
    for first in (0..1_500).step_by(50) {
        client
            .put_all((first..first + 50).map(|n| (format!("/{n}"), vec![b'v'; 16 << 10])))
            .await
            .unwrap();
    }
    source.compact().await.unwrap();

    let copy = Copy::start(&source, &disks).await;
    let mut revisions = Vec::new();
    while copy.relay.node().view().compacted().is_none() {
        assert!(revisions.len() < 2_000, "the list never ends");
        let mut key = || format!("/{}", random.random_range(0..2_000));
        client.delete(key()).await.unwrap();
        revisions.push(client.put(key(), "new").await.unwrap());
        if let Some(old) = revisions.iter().nth_back(4) {
            client.compact(*old).await.unwrap();
        }
    }
    assert!(
        copy.relay.oldest_readable_revision() > revisions[0],
        "no compaction has overtaken the list"
    );

    copy.catch_up(&source).await;
    assert!(compare(&copy, &client, 0).await > 0);
    copy.end(&disks).await;
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_ends_with_a_deletion_notices_a_restored_source() {
    for is_compacted in [false, true] {
        let source = TestServer::start().await.unwrap();
        let disks = Disks::new();
        let copy = Copy::ready(&source, &disks).await;

        // Two changes that the source has lost.
        let lost = [(EventType::Put, 2), (EventType::Delete, 3)].map(|(kind, mod_revision)| {
            let pair = KeyValue {
                key: "lock".into(),
                create_revision: 2,
                mod_revision,
                version: 1,
                ..KeyValue::default()
            };
            Event {
                r#type: kind.into(),
                kv: Some(pair),
                prev_kv: None,
            }
        });
        copy.relay
            .node()
            .writes
            .apply_relayed(Relayed {
                revision: 3,
                events: lost.into(),
                compacted: 0,
                epochs: None,
            })
            .await
            .unwrap();
        copy.end(&disks).await;

        source.put("a", "").await.unwrap();
        source.put("b", "").await.unwrap();
        if is_compacted {
            source.compact().await.unwrap();
        }

        let mut copy = Copy::start(&source, &disks).await;
        let error = copy.failed().await;
        assert!(error.needs_new_copy(), "{error}");
        assert!(!copy.relay.status().borrow().is_ready);
        copy.end(&disks).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_of_a_quiet_prefix_notices_a_restored_source() {
    /// Starts a source with three keys and further changes. A change without a value deletes its key.
    async fn source_with(changes: &[(&'static str, Option<&'static str>)]) -> (TestMember, Client) {
        let (source, client) = source_like_etcd().await;
        for (key, value) in ["/p/a", "/p/b", "/p/c"]
            .map(|key| (key, Some("old")))
            .iter()
            .chain(changes)
        {
            match value {
                Some(value) => drop(client.put(*key, *value).await.unwrap()),
                None => drop(client.delete(*key).await.unwrap()),
            }
        }
        (source, client)
    }

    let other = ("other", Some(""));
    // Each case has the change that the restore loses, and the change that reuses its revision.
    let cases = [
        (("/p/a", None), other),
        (("/p/a", None), ("/p/b", None)),
        (other, ("/p/a", Some("new"))),
        (other, ("/p/d", Some("new"))),
        (("/p/a", Some("lost")), ("/p/a", Some("new"))),
        (other, other),
    ];

    for (lost, instead) in cases {
        let disks = Disks::new();
        let relay =
            async |client| Copy::of(SourceCluster::new(client).with_prefix("/p/"), &disks).await;

        let (_original, client) = source_with(&[lost, other]).await;
        let copy = relay(client).await;
        copy.relay.ready().await;
        copy.end(&disks).await;

        let (restored, client) = source_with(&[instead, other, other]).await;
        let mut copy = relay(client).await;
        if lost == instead {
            let newest = Revision::new(restored.revision()).unwrap();
            tokio::time::timeout(TIMEOUT, copy.relay.reached(newest))
                .await
                .unwrap();
        } else {
            let error = copy.failed().await;
            assert!(
                matches!(error, CopyError::Restored(_)),
                "{lost:?}, {instead:?}: {error}"
            );
        }
        copy.end(&disks).await;
    }
}
