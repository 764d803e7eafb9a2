//! History and introspection in a cluster.

use std::time::Duration;

use stentor_harness::cluster::Cluster as _;
use stentor_harness::in_process::TestCluster;
use stentor_proto::historypb::history_client::HistoryClient;
use stentor_proto::historypb::moment::At;
use stentor_proto::historypb::{Moment, VersionsRequest};
use stentor_proto::introspectionpb::introspection_client::IntrospectionClient;
use stentor_proto::introspectionpb::{ReplicationRequest, ReplicationResponse};
use stentor_state::version::SUPPORTED;

use crate::harness::history::value_at;
use crate::harness::{compact, compact_at};

#[tokio::test(start_paused = true)]
async fn all_members_have_the_same_history() {
    let cluster = TestCluster::start(3, &["--history-retention=1h"]).await;
    let mut revision = 0;
    for (member, value) in [(1, "a"), (2, "b"), (3, "c"), (1, "d")] {
        revision = cluster.put(member, "k", value).await.unwrap();
        tokio::time::advance(Duration::from_millis(50)).await;
    }
    cluster.kv(1).compact(compact_at(revision)).await.unwrap();

    let mut histories = Vec::new();
    for member in 1..=3 {
        let request = VersionsRequest {
            key: "k".into(),
            ..Default::default()
        };
        let versions = HistoryClient::new(cluster.channel(member))
            .versions(request)
            .await
            .unwrap()
            .into_inner()
            .versions;
        let at = Some(Moment {
            at: Some(At::UnixMs(versions[2].unix_ms)),
        });
        let value = value_at(cluster.channel(member), "k", at).await.unwrap();
        histories.push((value, versions));
    }

    assert!(
        histories[0].1.len() == 4 && histories.iter().all(|history| *history == histories[0]),
        "{histories:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_forced_member_keeps_the_history_that_its_bump_compacts() {
    let mut cluster = TestCluster::start(3, &["--history-retention=1h"]).await;
    let first = cluster.put(1, "k", "a").await.unwrap();
    let second = cluster.put(1, "k", "b").await.unwrap();
    compact(cluster.channel(1), second).await;
    for member in [2, 3, 1] {
        cluster.stop(member).await;
    }
    cluster.restart_with(1, "--force-new-cluster").await;
    let third = cluster.put(1, "k", "c").await.unwrap();
    for (revision, value) in [(first, "a"), (second, "b"), (third - 1, "b"), (third, "c")] {
        let at = Some(Moment {
            at: Some(At::Revision(revision)),
        });
        assert_eq!(value_at(cluster.channel(1), "k", at).await.unwrap(), value);
    }
}

#[tokio::test(start_paused = true)]
async fn every_member_reports_one_that_is_down_and_behind() {
    let mut cluster = TestCluster::start(3, &[]).await;
    cluster.kill(3).await;
    let leader = cluster.until_leader(&[1, 2]).await;
    for _ in 0..5 {
        cluster.put(leader, "k", "v").await.unwrap();
    }

    for asked in [1, 2] {
        let response = IntrospectionClient::new(cluster.channel(asked))
            .replication(ReplicationRequest { details: true })
            .await;
        let ReplicationResponse {
            members,
            lineage_id,
            cluster_version,
            ..
        } = response.unwrap().into_inner();
        assert_eq!(
            (lineage_id, cluster_version),
            (cluster.member(leader).node.view().lineage().id, SUPPORTED)
        );
        assert_eq!(members.len(), 3);

        for member in members {
            let is_up = [1, 2].iter().any(|number| cluster.id(*number) == member.id);
            let expected = (is_up, !is_up, member.id == cluster.id(leader));
            assert_eq!(
                (member.reachable, member.lag_entries >= 5, member.is_leader),
                expected,
                "{member:?}"
            );

            let details = member
                .details
                .as_ref()
                .map(|details| (details.version.is_empty(), details.quota_bytes > 0));
            assert_eq!(
                (details, member.lag_unknown),
                (is_up.then_some((false, true)), false),
                "{member:?}"
            );
        }
    }
}
