use stentor_client::history::Moment;
use stentor_client::{Client, ErrorKind, KeyRange};

use super::{MINUTE, describe, numbered, retaining_server, text};
use crate::harness::{TestServer, failed};

async fn stored(client: &Client) -> Vec<String> {
    client
        .list(KeyRange::all())
        .await
        .unwrap()
        .pairs()
        .iter()
        .map(text)
        .collect()
}

#[tokio::test(start_paused = true)]
async fn a_small_restore_is_one_revision_and_can_be_undone() {
    let server = retaining_server().await;
    let client = server.client().namespaced("/app/");
    let good = client
        .put_all([("changed", "1"), ("deleted", "1"), ("same", "1")])
        .await
        .unwrap();
    client
        .put_all([("changed", "2"), ("new", "2")])
        .await
        .unwrap();
    let broken = server.delete("/app/deleted").await;
    server.compact(broken).await;

    let mut plan = client
        .history()
        .plan_restore(KeyRange::all(), good)
        .await
        .unwrap();
    assert_eq!(
        describe(plan.changes()),
        ["changed=2 -> changed=1", "+deleted=1", "-new=2"]
    );
    assert_eq!(
        (
            plan.target().revision,
            plan.base().revision,
            server.revision()
        ),
        (good, broken, broken.get())
    );

    assert_eq!(plan.apply().await.unwrap(), broken.next());
    assert_eq!(stored(&client).await, ["changed=1", "deleted=1", "same=1"]);
    assert_eq!(
        plan.apply().await.unwrap(),
        broken.next(),
        "nothing is written twice"
    );

    client
        .history()
        .plan_restore(KeyRange::all(), plan.base())
        .await
        .unwrap()
        .apply()
        .await
        .unwrap();
    assert_eq!(stored(&client).await, ["changed=2", "new=2", "same=1"]);
}

#[tokio::test(start_paused = true)]
async fn restores_use_as_few_transactions_as_the_server_allows() {
    let large = "x".repeat(400_000);
    for (max_ops, keys, value, transactions) in [
        (128, 128, "x", 1),
        (128, 129, "x", 1),
        (128, 5_000, "x", 1),
        (1_000, 300, "x", 1),
        (10, 32, "x", 4),
        (128, 5, &large, 3),
    ] {
        let server = TestServer::with_flags(&[&format!("--max-txn-ops={max_ops}")]).await;
        let client = server.client();
        let good = client.put_all(numbered(keys, value)).await.unwrap();
        client.delete_range(KeyRange::all()).await.unwrap();

        let mut plan = client
            .history()
            .plan_restore(KeyRange::all(), good)
            .await
            .unwrap();
        let restored = plan.apply().await.unwrap();
        assert_eq!(
            restored.get() - plan.base().revision.get(),
            transactions,
            "{keys} keys, limit {max_ops}"
        );

        let left = client
            .history()
            .diff(KeyRange::all(), good, Moment::Now)
            .read_all()
            .await
            .unwrap();
        assert_eq!((left.len(), plan.applied()), (0, keys));
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_changes_are_never_overwritten() {
    for (key, value) in [
        ("changed", Some("3")),
        ("changed", None),
        ("deleted", Some("3")),
        ("new", Some("3")),
    ] {
        let server = TestServer::start().await;
        let client = server.client();
        let good = client
            .put_all([("changed", "1"), ("deleted", "1")])
            .await
            .unwrap();
        client
            .put_all([("changed", "2"), ("new", "2")])
            .await
            .unwrap();
        server.delete("deleted").await;

        let mut plan = client
            .history()
            .plan_restore(KeyRange::all(), good)
            .await
            .unwrap();
        let last = match value {
            Some(value) => server.put(key, value).await,
            None => server.delete(key).await,
        };

        let error = plan.apply().await.unwrap_err();
        assert_eq!(
            error.to_string(),
            format!("\"{key}\" was changed after the plan was made")
        );
        assert_eq!(
            (error.kind(), plan.applied(), server.revision()),
            (ErrorKind::Conflict, 0, last.get())
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_large_restore_stops_at_a_conflict_and_a_new_plan_completes_it() {
    let server = TestServer::with_flags(&["--max-txn-ops=40"]).await;
    let client = server.client();
    let good = client.put_all(numbered(300, "good")).await.unwrap();
    client.put_all(numbered(300, "bad")).await.unwrap();
    let mut plan = client
        .history()
        .plan_restore(KeyRange::all(), good)
        .await
        .unwrap();
    server.put("/n/0200", "other").await;
    failed(plan.apply().await, ErrorKind::Conflict);
    // Three halvings leave parts of 37 keys.
    assert_eq!(plan.applied(), 5 * 37);
    let now = stored(&client).await;
    assert_eq!(
        [&now[184], &now[185], &now[200]],
        ["/n/0184=good", "/n/0185=bad", "/n/0200=other"]
    );

    let mut plan = client
        .history()
        .plan_restore(KeyRange::all(), plan.target())
        .await
        .unwrap();
    plan.apply().await.unwrap();
    assert_eq!(plan.applied(), 300 - 5 * 37);
    assert!(
        stored(&client)
            .await
            .iter()
            .all(|pair| pair.ends_with("=good"))
    );
}

#[tokio::test(start_paused = true)]
async fn keys_with_leases_are_skipped() {
    let server = TestServer::start().await;
    let client = server.client();
    let (old, new) = (
        client.lease(MINUTE).await.unwrap(),
        client.lease(MINUTE).await.unwrap(),
    );
    client.put("ended", "1").lease(old.id()).await.unwrap();
    let then = client
        .put_all([("plain", "1"), ("taken", "1")])
        .await
        .unwrap();
    old.revoke().await.unwrap();
    client
        .put_all([("started", "2"), ("taken", "2")])
        .lease(new.id())
        .await
        .unwrap();
    client.put("plain", "2").await.unwrap();

    let mut plan = client
        .history()
        .plan_restore(KeyRange::all(), then)
        .await
        .unwrap();
    assert_eq!(
        describe(plan.skipped()),
        ["+ended=1", "-started=2", "taken=2 -> taken=1"]
    );
    plan.apply().await.unwrap();
    assert_eq!(stored(&client).await, ["plain=1", "started=2", "taken=2"]);
}
