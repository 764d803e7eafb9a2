//! Figures about the whole cluster, whichever member is asked.

use std::time::Duration;

use stentor_harness::cluster::Cluster as _;
use stentor_harness::in_process::TestCluster;
use stentor_proto::etcdserverpb::LeaseGrantRequest;
use stentor_proto::etcdserverpb::lease_client::LeaseClient;
use stentor_proto::introspectionpb::introspection_client::IntrospectionClient;
use stentor_proto::introspectionpb::{
    Coverage, LeasesRequest, QueuesRequest, TopRequest, WatchersRequest,
};

use crate::harness::put_with_lease;
use crate::watch::client::{Watching, key};

fn missing(coverage: Option<Coverage>) -> Vec<u64> {
    coverage
        .unwrap()
        .members
        .iter()
        .filter(|member| !member.error.is_empty())
        .map(|member| member.id)
        .collect()
}

#[tokio::test(start_paused = true)]
async fn watchers_of_all_members_are_listed_and_silent_members_are_named() {
    let cluster = TestCluster::start(3, &[]).await;
    cluster.put(1, "/app/a", "v").await.unwrap();
    let mut streams = Vec::new();
    for number in 1..=3 {
        let mut watching = Watching::open(cluster.channel(number)).await;
        watching.watch(key("/app/a")).await;
        streams.push(watching);
    }

    let mut introspection = IntrospectionClient::new(cluster.channel(1));
    let request = WatchersRequest {
        cluster: true,
        ..Default::default()
    };
    let all = introspection
        .watchers(request.clone())
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (
            all.totals.unwrap().matching,
            all.streams.len(),
            missing(all.coverage)
        ),
        (3, 3, vec![])
    );
    assert!((1..=3).all(|number| {
        all.watchers
            .iter()
            .any(|watcher| watcher.member_id == cluster.id(number))
    }));

    let limited = WatchersRequest {
        limit: 1,
        ..request.clone()
    };
    let one = introspection.watchers(limited).await.unwrap().into_inner();
    assert_eq!(
        (
            one.totals.unwrap().matching,
            one.watchers.len(),
            one.streams.len()
        ),
        (3, 1, 1)
    );

    let own = introspection
        .watchers(WatchersRequest::default())
        .await
        .unwrap()
        .into_inner();
    assert_eq!((own.watchers.len(), missing(own.coverage).len()), (1, 2));

    let row = introspection
        .top(TopRequest::default())
        .await
        .unwrap()
        .into_inner()
        .rows
        .remove(0);
    assert_eq!(
        (&row.key[..], row.watchers, row.watchers_estimated),
        (&b"/app/"[..], 3, false)
    );

    cluster.network.set_reachable(3, &[1, 2], false);
    let some = introspection.watchers(request).await.unwrap().into_inner();
    assert_eq!(
        (some.watchers.len(), missing(some.coverage)),
        (2, vec![cluster.id(3)])
    );
    let top = introspection
        .top(TopRequest::default())
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (top.rows[0].watchers, top.rows[0].watchers_estimated),
        (2, true)
    );
    assert_eq!(missing(top.coverage), [cluster.id(3)]);
}

#[tokio::test(start_paused = true)]
async fn a_member_with_too_many_watchers_to_send_says_so() {
    let cluster = TestCluster::start(2, &[]).await;
    let mut watching = Watching::open(cluster.channel(2)).await;
    for n in 0..300 {
        watching.watch(key(format!("{n:01000}"))).await;
    }

    let mut introspection = IntrospectionClient::new(cluster.channel(1));
    let request = WatchersRequest {
        cluster: true,
        limit: 1_000,
        ..Default::default()
    };
    let all = introspection.watchers(request).await.unwrap().into_inner();
    assert!(all.totals.unwrap().matching == 300 && (100..300).contains(&all.watchers.len()));
    let members = all.coverage.unwrap().members;
    assert!(
        members
            .iter()
            .all(|member| member.truncated == (member.id == cluster.id(2))),
        "{members:?}"
    );

    let top = introspection
        .top(TopRequest::default())
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (top.total.unwrap().watchers, top.rows[0].watchers_estimated),
        (300, true)
    );
}

#[tokio::test(start_paused = true)]
async fn leases_and_locks_are_listed_in_pages_by_every_member() {
    let cluster = TestCluster::start(3, &[]).await;
    let keys = [
        (0x1f, "/lock/1f"),
        (-2, "/lock/-2"),
        (3, "/lock/3"),
        (3, "/vote/3"),
        (3, "/plain/4"),
    ];
    for id in [0x1f, -2, 3] {
        LeaseClient::new(cluster.channel(1))
            .lease_grant(LeaseGrantRequest { id, ttl: 60 })
            .await
            .unwrap();
    }
    for (lease, key) in keys {
        cluster
            .kv(1)
            .put(put_with_lease(key, "v", lease))
            .await
            .unwrap();
    }
    tokio::time::sleep(Duration::from_secs(10)).await;

    for number in 1..=3 {
        let mut introspection = IntrospectionClient::new(cluster.channel(number));
        let request = LeasesRequest {
            limit: 2,
            ..Default::default()
        };
        let first = introspection.leases(request).await.unwrap().into_inner();
        assert_eq!(
            (
                first.total,
                first.leases[0].id,
                first.leases[1].id,
                first.next_id
            ),
            (3, 3, 0x1f, -2)
        );
        assert_eq!(first.leases[0].keys, ["/lock/3", "/plain/4", "/vote/3"]);
        assert!(
            first
                .leases
                .iter()
                .all(|lease| (45_000..=50_000).contains(&lease.remaining_ms)),
            "{first:?}"
        );

        let request = LeasesRequest {
            start_id: first.next_id,
            ..Default::default()
        };
        let second = introspection.leases(request).await.unwrap().into_inner();
        assert_eq!((second.leases.len(), second.next_id), (1, 0));

        let request = LeasesRequest {
            key_prefix: "/vote/".into(),
            ..Default::default()
        };
        let voters = introspection.leases(request).await.unwrap().into_inner();
        assert_eq!(
            (
                voters.total,
                voters.leases[0].key_count,
                &voters.leases[0].keys[0][..]
            ),
            (1, 3, &b"/vote/3"[..])
        );

        let request = QueuesRequest {
            limit: 1,
            ..Default::default()
        };
        let first = introspection.queues(request).await.unwrap().into_inner();
        let turns: Vec<_> = first.queues[0]
            .first
            .iter()
            .map(|pair| pair.lease)
            .collect();
        assert_eq!(
            (&first.queues[0].name[..], first.queues[0].length, turns),
            (&b"/lock/"[..], 3, vec![0x1f, -2, 3])
        );

        let request = QueuesRequest {
            start_name: first.next_name,
            limit: 0,
        };
        let rest = introspection.queues(request).await.unwrap();
        assert_eq!(
            rest.get_ref()
                .queues
                .iter()
                .map(|queue| &queue.name)
                .collect::<Vec<_>>(),
            ["/vote/"]
        );
    }
}
