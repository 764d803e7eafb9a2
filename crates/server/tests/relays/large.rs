//! Relays of a source with many keys.

use stentor_harness::network::{Link, Mode};
use stentor_proto::etcdserverpb::RangeRequest;
use stentor_proto::mvccpb::Event;
use stentor_proto::relaypb::status_response::State;
use stentor_proto::storagepb::Relayed;
use stentor_relay::{Relay, RelayMetrics, SourceCluster};
use tokio_util::task::AbortOnDropHandle;

use super::{CLUSTER, client_through};
use crate::harness::{Setup, TestMember};

/// Gives a member the current pairs of the source, without any history.
async fn copy_all_pairs(source: &TestMember, member: &TestMember) {
    let view = source.node.view();
    let all = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        ..RangeRequest::default()
    };
    let mut pairs = view.range(&all).unwrap().kvs;
    let revision = view.revision().get();
    drop(view);

    pairs.sort_by_key(|pair| pair.mod_revision);
    let events = pairs
        .into_iter()
        .map(|pair| Event {
            kv: Some(pair),
            ..Event::default()
        })
        .collect();

    let copy = Relayed {
        revision,
        events,
        compacted: revision,
        epochs: None,
    };
    member.node.writes.apply_relayed(copy).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn changes_are_copied_during_a_long_comparison_after_a_restart() {
    let source = TestMember::start(&[CLUSTER, "--member-id=0xa1"]).await;
    let link = Link::default();
    let client = client_through(&link, &source).build().unwrap();
    for first in (0..60_000).step_by(100) {
        client
            .put_all((first..first + 100).map(|n| (format!("{n}"), "v")))
            .await
            .unwrap();
    }

    // The member has the copy of an earlier run.
    let member = Setup::of_relay(&[CLUSTER, "--member-id=0xf1"])
        .start()
        .await;
    copy_all_pairs(&source, &member).await;

    let changed = client.put("k", "v").await.unwrap();
    link.set(Mode::Throttled(64 << 10));
    let relay = Relay::new(
        member.node.clone(),
        SourceCluster::new(client),
        RelayMetrics::default(),
    );
    let running = AbortOnDropHandle::new(tokio::spawn(relay.clone().run()));
    relay.reached(changed).await;
    assert_eq!(relay.state(), State::Verifying);
    assert!(!relay.status().borrow().is_ready);

    link.set(Mode::Open);
    relay.ready().await;

    drop((running, relay));
    member.stop().await;
    source.stop().await;
}
