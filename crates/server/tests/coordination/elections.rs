//! The service Election: candidates, leaders and observers.

use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::CompactionRequest;
use stentor_proto::introspectionpb::QueuesRequest;
use stentor_proto::introspectionpb::introspection_client::IntrospectionClient;
use stentor_proto::v3electionpb::election_client::ElectionClient;
use stentor_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ResignRequest,
};
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::{pairs, queue, revoke, settle, text, unknown, wait_for_lock};
use crate::harness::{TestMember, revision, until};

const MISSING: &str = "\"leader\" field must be provided";

fn client(server: &TestMember) -> ElectionClient<Channel> {
    ElectionClient::new(server.channel())
}

fn candidate(lease: i64, value: &str) -> CampaignRequest {
    CampaignRequest {
        name: "e".into(),
        lease,
        value: value.to_owned().into(),
    }
}

async fn campaign(server: &TestMember, lease: i64, value: &str) -> Result<LeaderKey, Status> {
    let CampaignResponse { leader, .. } = client(server)
        .campaign(candidate(lease, value))
        .await?
        .into_inner();
    Ok(leader.unwrap())
}

async fn proclaim(server: &TestMember, leader: &LeaderKey, value: &str) -> Result<i64, Status> {
    let request = ProclaimRequest {
        leader: Some(leader.clone()),
        value: value.to_owned().into(),
    };
    client(server)
        .proclaim(request)
        .await
        .map(|response| revision(response.into_inner().header))
}

async fn resign(server: &TestMember, leader: &LeaderKey) {
    client(server)
        .resign(ResignRequest {
            leader: Some(leader.clone()),
        })
        .await
        .unwrap();
}

async fn leader(server: &TestMember) -> Result<String, Status> {
    client(server)
        .leader(LeaderRequest { name: "e".into() })
        .await
        .map(|response| value(&response.into_inner()))
}

fn value(response: &LeaderResponse) -> String {
    text(&response.kv.as_ref().unwrap().value)
}

async fn observe(server: &TestMember) -> Streaming<LeaderResponse> {
    client(server)
        .observe(LeaderRequest { name: "e".into() })
        .await
        .unwrap()
        .into_inner()
}

async fn observed(leaders: &mut Streaming<LeaderResponse>) -> String {
    value(&leaders.message().await.unwrap().unwrap())
}

async fn start() -> TestMember {
    let server = TestMember::start(&[]).await;
    for lease in 1..=3 {
        server.grant(lease, 3600).await;
    }
    server
}

#[tokio::test(start_paused = true)]
async fn a_longer_name_is_another_election_but_still_blocks_a_lock() {
    let server = start().await;
    let mut leaders = observe(&server).await;
    let nested = CampaignRequest {
        name: "e/eu".into(),
        ..candidate(3, "nested")
    };
    client(&server).campaign(nested).await.unwrap();
    unknown(leader(&server).await, "election: no leader");

    let first = campaign(&server, 1, "one").await.unwrap();
    assert_eq!(leader(&server).await.unwrap(), "one");
    assert_eq!(observed(&mut leaders).await, "one");

    let mut introspection = IntrospectionClient::new(server.channel());
    let listed = introspection
        .queues(QueuesRequest::default())
        .await
        .unwrap();
    let queues = listed.get_ref().queues.iter();
    let holders: Vec<_> = queues.map(|queue| text(&queue.first[0].value)).collect();
    assert_eq!(holders, ["one", "nested"]);

    resign(&server, &first).await;
    let second = campaign(&server, 2, "two").await.unwrap();
    assert_eq!(observed(&mut leaders).await, "two");
    resign(&server, &second).await;

    let lock = wait_for_lock(&server, "e", 1).await;
    settle().await;
    assert!(!lock.is_finished());
    revoke(&server, 3).await;
    lock.await.unwrap().unwrap();
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn candidates_lead_one_after_another() {
    let server = start().await;
    unknown(leader(&server).await, "election: no leader");

    let first = campaign(&server, 1, "one").await.unwrap();
    let key = LeaderKey {
        name: "e".into(),
        key: "e/1".into(),
        rev: server.revision(),
        lease: 1,
    };
    assert_eq!(first, key);

    let second = tokio::spawn({
        let mut client = client(&server);
        async move {
            client
                .campaign(candidate(2, "two"))
                .await
                .unwrap()
                .into_inner()
                .leader
                .unwrap()
        }
    });
    until(|| queue(&server, "e").len() == 2).await;
    assert_eq!(leader(&server).await.unwrap(), "one");

    assert_eq!(
        proclaim(&server, &first, "uno").await.unwrap(),
        server.revision()
    );
    assert_eq!(leader(&server).await.unwrap(), "uno");
    settle().await;
    assert!(!second.is_finished());

    resign(&server, &first).await;
    let second = second.await.unwrap();
    assert_eq!(leader(&server).await.unwrap(), "two");

    unknown(
        proclaim(&server, &first, "late").await,
        "election: not leader",
    );
    // As in etcd, resigning again is no error. It has no effect on the new leader.
    resign(&server, &first).await;
    assert_eq!(queue(&server, "e"), [text(&second.key)]);
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_second_campaign_with_the_same_lease_changes_the_value() {
    let server = start().await;
    let first = campaign(&server, 1, "one").await.unwrap();
    let second = campaign(&server, 1, "uno").await.unwrap();
    assert_eq!(first, second);
    assert_eq!(leader(&server).await.unwrap(), "uno");
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_proclamation_without_a_lease_keeps_that_of_the_leader() {
    let server = start().await;
    let leader = campaign(&server, 1, "one").await.unwrap();
    proclaim(&server, &LeaderKey { lease: 0, ..leader }, "uno")
        .await
        .unwrap();
    let [pair] = &pairs(&server, "e")[..] else {
        panic!("one candidate")
    };
    assert_eq!((pair.lease, &pair.value[..]), (1, &b"uno"[..]));
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn refusals_have_the_texts_of_etcd() {
    let server = start().await;
    unknown(
        campaign(&server, 99, "x").await,
        EtcdError::LeaseNotFound.text(),
    );
    unknown(
        client(&server).proclaim(ProclaimRequest::default()).await,
        MISSING,
    );
    unknown(
        client(&server).resign(ResignRequest::default()).await,
        MISSING,
    );

    campaign(&server, 1, "one").await.unwrap();
    let waiting = tokio::spawn({
        let mut client = client(&server);
        async move { client.campaign(candidate(2, "two")).await }
    });
    until(|| queue(&server, "e").len() == 2).await;
    revoke(&server, 2).await;
    unknown(waiting.await.unwrap(), "election: not leader");
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn observers_see_every_leader_and_proclamation_in_order() {
    let server = start().await;
    // Neither observer reads anything until all rounds are over.
    let mut early = observe(&server).await;
    let mut slow = observe(&server).await;
    settle().await;

    let mut expected = Vec::new();
    for round in 0..20 {
        let leader = campaign(&server, 1 + round % 3, &format!("{round}"))
            .await
            .unwrap();
        proclaim(&server, &leader, &format!("{round}, busy"))
            .await
            .unwrap();
        resign(&server, &leader).await;
        expected.extend([format!("{round}"), format!("{round}, busy")]);
    }

    for leaders in [&mut early, &mut slow] {
        for expected in &expected {
            assert_eq!(&observed(leaders).await, expected);
        }
    }

    campaign(&server, 1, "last").await.unwrap();
    assert_eq!(observed(&mut early).await, "last");
    let mut late = observe(&server).await;
    assert_eq!(observed(&mut late).await, "last");
    server.stop().await;
}

/// The proclamations exceed the memory for recent changes, so the rest is read from history.
#[tokio::test(start_paused = true)]
async fn an_observer_that_stops_reading_misses_nothing() {
    const VALUES: usize = 24;

    let server = start().await;
    let value = |n: usize| format!("{n}{}", "x".repeat(1 << 20));
    let leader = campaign(&server, 1, "one").await.unwrap();
    let mut leaders = observe(&server).await;
    assert_eq!(observed(&mut leaders).await, "one");
    for n in 0..VALUES {
        proclaim(&server, &leader, &value(n)).await.unwrap();
    }
    for n in 0..VALUES {
        assert!(observed(&mut leaders).await == value(n), "proclamation {n}");
    }
    server.stop().await;
}

/// The next leader has not written anything since it joined, before the last proclamation.
#[tokio::test(start_paused = true)]
async fn observers_see_a_candidate_that_has_waited() {
    let server = start().await;
    let mut leaders = observe(&server).await;
    let first = campaign(&server, 1, "one").await.unwrap();
    assert_eq!(observed(&mut leaders).await, "one");
    let second = tokio::spawn({
        let mut client = client(&server);
        async move { client.campaign(candidate(2, "two")).await }
    });
    until(|| queue(&server, "e").len() == 2).await;
    proclaim(&server, &first, "uno").await.unwrap();
    resign(&server, &first).await;
    second.await.unwrap().unwrap();
    assert_eq!(
        [observed(&mut leaders).await, observed(&mut leaders).await],
        ["uno", "two"]
    );
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn observers_continue_after_a_compaction() {
    let server = start().await;
    let first = campaign(&server, 1, "one").await.unwrap();
    let mut leaders = observe(&server).await;
    assert_eq!(observed(&mut leaders).await, "one");

    for n in 0..10 {
        server.put("other", format!("{n}")).await;
    }
    let request = CompactionRequest {
        revision: server.revision(),
        physical: true,
    };
    server.kv().compact(request).await.unwrap();
    proclaim(&server, &first, "uno").await.unwrap();
    assert_eq!(observed(&mut leaders).await, "uno");

    resign(&server, &first).await;
    settle().await;
    let request = CompactionRequest {
        revision: server.put("other", "x").await,
        physical: true,
    };
    server.kv().compact(request).await.unwrap();
    campaign(&server, 2, "two").await.unwrap();
    assert_eq!(observed(&mut leaders).await, "two");
    server.stop().await;
}
