//! Tests of `follow` with a server that retains compacted history.

use stentor_client::KeyRange;
use stentor_harness::in_process::Setup;

use super::{MINUTE, next, numbered, play, until_mark};
use crate::harness::{TestServer, over};

/// Flags of a server that serves retained history only through its History service.
const RETENTION: &[&str] = &[
    "--history-retention=24h",
    "--watch-survives-compaction=false",
];

#[tokio::test(start_paused = true)]
async fn a_revision_that_spans_pages_arrives_whole_despite_an_outage() {
    const KEYS: usize = 2_100;
    let server = TestServer::with_flags(RETENTION).await;
    let client = server.client();
    let saved = client.put_all(numbered(KEYS)).await.unwrap();
    play(&server, "a=1").await;
    client.delete_range(KeyRange::all()).await.unwrap();
    play(&server, "a=2 compact").await;
    let mut follow = client.follow(KeyRange::all()).resume(saved.into(), []);
    assert_eq!(next(&mut follow).await, "a=1");
    server.network.disconnect();
    assert!(
        tokio::time::timeout(20 * MINUTE, follow.next())
            .await
            .is_err()
    );
    server.network.join(server.port());
    assert_eq!(until_mark(&mut follow).await.0.len(), KEYS + 1);
    assert_eq!(next(&mut follow).await, "a=2");
}

#[tokio::test(start_paused = true)]
async fn a_proxy_that_refuses_history_causes_a_gap() {
    let server = TestServer::with_flags(RETENTION).await;
    let saved = server.put("a", "1").await;
    play(&server, "a=2 a=3 compact").await;
    let (route, _listener) = server.proxy(|path| path.ends_with("/Changes"));
    assert_eq!(
        next(
            &mut route
                .client()
                .follow(KeyRange::all())
                .resume(saved.into(), [])
        )
        .await,
        "Compacted a=3"
    );
}

#[tokio::test(start_paused = true)]
async fn one_member_with_the_history_is_enough() {
    let mut members = Vec::new();
    for flags in [&[], RETENTION, &[]] {
        let member = TestServer::new(Setup::new(flags).with_seed(1).start().await);
        play(&member, "a=1 a=2 a=3 compact").await;
        members.push(member);
    }
    let client = over([0, 1, 2].map(|n| members[n].other_network()))
        .build()
        .unwrap();
    let followers = (0..20).map(async |_| {
        let mut follow = client
            .follow(KeyRange::all())
            .resume(stentor_client::Revision::FIRST.into(), []);
        assert_eq!(next(&mut follow).await, "a=1");
    });
    futures_util::future::join_all(followers).await;
}
