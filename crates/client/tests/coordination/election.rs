use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use stentor_client::txn::put;
use stentor_client::{ErrorKind, KeyValue, Observation, OwnershipLoss};

use super::{clients, keys, queued};
use crate::harness::{TestServer, failed, soon};

async fn next(leaders: &mut Observation) -> Option<String> {
    let leader = tokio::time::timeout(Duration::from_secs(60), leaders.next())
        .await
        .expect("a leader in time");
    text(leader.expect("it goes on").unwrap())
}

fn text(leader: Option<KeyValue>) -> Option<String> {
    leader.map(|leader| leader.value_str().unwrap().to_owned())
}

fn some(value: &str) -> Option<String> {
    Some(value.to_owned())
}

#[tokio::test(start_paused = true)]
async fn a_longer_name_is_another_election() {
    let server = TestServer::start().await;
    let [client] = clients(&server);
    let (election, nested) = (client.election("/lead"), client.election("/lead/eu"));
    let _nested = soon(nested.campaign("nested")).await.unwrap();
    let mut leaders = election.observe().await.unwrap();
    assert_eq!(next(&mut leaders).await, None);
    assert_eq!(election.leader().await.unwrap(), None);

    let first = soon(election.campaign("one")).await.unwrap();
    assert_eq!(next(&mut leaders).await, some("one"));

    // A key of another election between two candidates must not hide the first from the second.
    let _between = soon(client.election("/lead/us").campaign("us"))
        .await
        .unwrap();
    let second = tokio::spawn(election.campaign("two").into_future());
    queued(&server, "/lead/", 4).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(!second.is_finished());
    assert_eq!(text(election.leader().await.unwrap()), some("one"));

    first.resign().await.unwrap();
    let _second = soon(second).await.unwrap().unwrap();
    assert_eq!(next(&mut leaders).await, some("two"));
    assert_eq!(text(nested.leader().await.unwrap()), some("nested"));
}

#[tokio::test(start_paused = true)]
async fn one_candidate_leads_and_observers_see_it() {
    let server = TestServer::start().await;
    let [one, two, seer] = clients(&server);
    let election = seer.election("/lead");
    let mut leaders = election.observe().await.unwrap();
    assert_eq!(
        (next(&mut leaders).await, election.leader().await.unwrap()),
        (None, None)
    );

    let first = soon(one.election("/lead").campaign("one")).await.unwrap();
    assert_eq!(next(&mut leaders).await, some("one"));
    let second = tokio::spawn(two.election("/lead").campaign("two").into_future());
    queued(&server, "/lead/", 2).await;
    first.proclaim("one, busy").await.unwrap();
    assert_eq!(next(&mut leaders).await, some("one, busy"));
    let seen = election.leader().await.unwrap().unwrap();
    assert_eq!(
        (seen.key(), seen.lease()),
        (first.key(), Some(first.lease().id()))
    );
    assert_eq!(seen.create_revision(), first.fence());

    // A new observer first receives the current leader.
    let mut late = election.observe().await.unwrap();
    assert_eq!(next(&mut late).await, some("one, busy"));
    first.resign().await.unwrap();
    let second = soon(second).await.unwrap().unwrap();
    assert_eq!(
        next(&mut leaders).await,
        some("two"),
        "observers must not see a candidate before it leads"
    );
    assert_eq!(next(&mut late).await, some("two"));
    second.txn().await.unwrap();
    drop(second);
    assert_eq!(next(&mut leaders).await, None);
}

#[tokio::test(start_paused = true)]
async fn only_the_leader_can_proclaim() {
    let server = TestServer::start().await;
    let [one, two] = clients(&server);
    let first = soon(one.election("/lead").campaign("one")).await.unwrap();
    let second = tokio::spawn(two.election("/lead").campaign("two").into_future());
    queued(&server, "/lead/", 2).await;
    one.lease_revoke(first.lease()).await.unwrap();
    assert!(matches!(
        soon(first.lost()).await,
        OwnershipLoss::Deleted | OwnershipLoss::Lease(_)
    ));
    let second = soon(second).await.unwrap().unwrap();
    failed(first.proclaim("still one").await, ErrorKind::LeaseLost);
    failed(first.resign().await, ErrorKind::LeaseLost);
    assert_eq!(
        text(one.election("/lead").leader().await.unwrap()),
        some("two")
    );
    assert_eq!(keys(&server, "/lead/").await.len(), 1);
    drop(second);
}

#[tokio::test(start_paused = true)]
async fn observing_survives_disconnects_and_compaction() {
    let server = TestServer::start().await;
    let [one, two, other] = clients(&server);
    let mut leaders = server.client().election("/lead").observe().await.unwrap();
    assert_eq!(next(&mut leaders).await, None);
    let first = soon(one.election("/lead").campaign("one")).await.unwrap();
    assert_eq!(next(&mut leaders).await, some("one"));
    server.network.refuse_connections(true);
    server.network.cut();
    first.resign().await.unwrap();
    let _second = soon(two.election("/lead").campaign("two")).await.unwrap();
    let written = other.put("/x", "1").await.unwrap();
    other.compact(written).await.unwrap();
    server.network.refuse_connections(false);
    assert_eq!(next(&mut leaders).await, some("two"));
}

#[tokio::test(start_paused = true)]
async fn candidates_created_in_one_transaction_are_ordered() {
    let server = TestServer::start().await;
    let client = server.client();
    let mut leaders = client.election("/lead").observe().await.unwrap();
    assert_eq!(next(&mut leaders).await, None);
    client
        .txn()
        .then(put("/lead/1", "one"))
        .then(put("/lead/2", "two"))
        .await
        .unwrap();
    assert_eq!(next(&mut leaders).await, some("one"));
    client.delete("/lead/1").await.unwrap();
    assert_eq!(next(&mut leaders).await, some("two"));
}

#[tokio::test(start_paused = true)]
async fn an_existing_candidacy_takes_the_new_value() {
    let server = TestServer::start().await;
    let client = server.client();
    let lease = client.lease(Duration::from_secs(30)).await.unwrap();
    let election = client.election("/lead");

    // A key of an earlier candidacy may remain, if the program kept its lease or another client uses the same lease.
    client
        .put(format!("/lead/{}", lease.id()), "before")
        .lease(&lease)
        .await
        .unwrap();
    let leads = soon(election.campaign("now").lease(&lease)).await.unwrap();
    assert_eq!(text(election.leader().await.unwrap()), some("now"));
    leads.txn().await.unwrap();
    leads.resign().await.unwrap();

    // This happens, for example, after the first response was lost.
    let client = server
        .builder()
        .call_timeout(Duration::from_secs(30))
        .build()
        .unwrap();
    let lease = client.lease(Duration::from_secs(30)).await.unwrap();

    let before = server.revision();
    server.network.drop_responses(true);
    let campaign = tokio::spawn(
        client
            .election("/lead")
            .campaign("me")
            .lease(&lease)
            .into_future(),
    );
    server.lose_response(before).await;

    let leads = soon(campaign).await.unwrap().unwrap();
    assert_eq!(
        (leads.fence().get(), server.revision()),
        (before + 1, before + 1)
    );
}

#[tokio::test(start_paused = true)]
async fn lead_campaigns_again_until_its_function_succeeds() {
    let server = TestServer::start().await;
    let one = server.client();
    let two = server.other_network().client();

    let calls = AtomicUsize::new(0);
    let work = one
        .election("/lead")
        .campaign("one")
        .lead(async |leadership| {
            match calls.fetch_add(1, Ordering::Relaxed) {
                // The leadership is lost: this future is dropped.
                0 => {
                    two.delete(leadership.key()).await?;
                    std::future::pending().await
                }
                // Temporary, since the client tries again for some seconds.
                1 => {
                    server.network.refuse_connections(true);
                    server.network.cut();
                    let error = one.get("a").await.unwrap_err();
                    server.network.refuse_connections(false);
                    Err(error)
                }
                _ => leadership.txn().await,
            }
        });

    soon(work).await.unwrap();
    assert_eq!(calls.into_inner(), 3);
    assert_eq!(
        two.election("/lead").leader().await.unwrap(),
        None,
        "it has resigned"
    );

    // Other errors are returned.
    let work = one
        .election("/lead")
        .campaign("one")
        .lead(async |_| one.get("").await.map(drop));
    failed(soon(work).await, ErrorKind::InvalidArgument);

    one.close().await.unwrap();
    let work = one.election("/lead").campaign("one").lead(async |_| Ok(()));
    failed(soon(work).await, ErrorKind::Closed);
}

#[tokio::test(start_paused = true)]
async fn lead_ends_with_the_lease_that_it_was_given() {
    let server = TestServer::start().await;
    let [client, hand] = clients(&server);
    let lease = client.lease(Duration::from_secs(10)).await.unwrap();
    let campaign = client.election("/lead").campaign("one").lease(&lease);
    let revoke = async {
        queued(&server, "/lead/", 1).await;
        hand.lease_revoke(&lease).await.unwrap();
    };
    let work = campaign.lead(async |_| std::future::pending::<stentor_client::Result<()>>().await);
    let (ended, ()) = soon(async { tokio::join!(work, revoke) }).await;
    failed(ended, ErrorKind::LeaseLost);
}

#[tokio::test(start_paused = true)]
async fn lead_resigns_although_a_task_keeps_the_leadership() {
    let server = TestServer::start().await;
    let client = server.client();
    let election = client.election("/lead");
    let lease = client.lease(Duration::from_secs(10)).await.unwrap();

    for campaign in [
        election.campaign("one"),
        election.campaign("one").lease(&lease),
    ] {
        let (keep, mut kept) = tokio::sync::mpsc::unbounded_channel();
        let work = campaign.clone().lead(async |leadership| {
            keep.send(leadership).unwrap();
            anyhow::Ok(())
        });
        soon(work).await.unwrap();
        assert_eq!(election.leader().await.unwrap(), None);

        // Cancelling the function resigns too.
        let work = campaign.clone().lead(async |leadership| {
            keep.send(leadership).unwrap();
            std::future::pending::<stentor_client::Result<()>>().await
        });
        let first = kept.recv().await.unwrap();
        let second = tokio::select! {
            ended = work => panic!("{ended:?}"),
            leadership = soon(kept.recv()) => leadership.unwrap(),
        };

        let third = soon(campaign).await.unwrap();
        third.txn().await.unwrap();
        for old in [first, second] {
            failed(old.txn().await, ErrorKind::LeaseLost);
            drop(old);
        }

        tokio::time::sleep(Duration::from_secs(60)).await;
        assert!(
            third.txn().await.is_ok(),
            "dropping an old reference doesn't delete the new key"
        );
        third.resign().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn lead_finds_outages_within_errors_of_anyhow() {
    let server = TestServer::start().await;
    let unreachable = crate::harness::Route::default().client();
    let calls = AtomicUsize::new(0);

    let campaign = server.client().election("/lead").campaign("one");
    let work = campaign.lead(async |_| -> anyhow::Result<()> {
        let outage = anyhow::Error::from(unreachable.get("a").await.unwrap_err());
        match calls.fetch_add(1, Ordering::Relaxed) {
            0 => Err(outage),
            1 => Err(outage.context("reading the settings")),
            _ => Err(std::fmt::Error.into()),
        }
    });

    assert!(soon(work).await.unwrap_err().is::<std::fmt::Error>());
}
