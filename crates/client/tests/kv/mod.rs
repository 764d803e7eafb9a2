mod conditional;
mod list;
mod namespace;
mod txn;

use std::time::Duration;

use bytes::Bytes;
use stentor_client::stm::Transaction;
use stentor_client::txn::{delete, delete_range, each, get, key};
use stentor_client::{Conditional, ErrorKind, KeyRange, LeaseId, Revision};

use crate::harness::{TestServer, failed};

#[tokio::test(start_paused = true)]
async fn keys_and_values_accept_common_types() {
    let server = TestServer::start().await;
    let client = &server.client();
    let text = "/a".to_owned();
    let bytes = b"/a".to_vec();
    let shared = Bytes::from_static(b"/a");

    client.put(&text, &bytes).await.unwrap();
    client.put(&bytes, &shared).await.unwrap();
    client.put(&shared, &text).await.unwrap();
    client.put(&bytes[..], b"/a").await.unwrap();
    for key in &["/a", &text] {
        client.put(key, *b"/a").await.unwrap();
    }
    assert_eq!(client.get(&text).await.unwrap().unwrap().version(), 6);

    // Ranges are made of the same types.
    for range in [
        KeyRange::key(&text),
        KeyRange::key(&bytes),
        KeyRange::key(&bytes[..]),
        KeyRange::key(&shared),
    ] {
        assert_eq!(client.list(range).await.unwrap().pairs().len(), 1);
    }
    let range = KeyRange::interval(&text, text.clone() + "/");
    assert_eq!(client.list(range.clone()).await.unwrap().pairs().len(), 1);

    let same = key(&text).value().eq(&shared);
    let txn = client.txn().when(same).then(get(&bytes));
    assert!(txn.then(delete(&text)).await.unwrap().is_done());

    let create = client.stm(async |t: Transaction| {
        t.put(&text, &shared);
        Ok(())
    });
    let created = create.prefetch([&text]).await.unwrap();
    let replaced = client.replace(&text, &text, created.revision).await;
    assert!(matches!(replaced.unwrap(), Conditional::Done(_)));

    let leader = client.election(&text).campaign(&text).await.unwrap();
    leader.proclaim(&shared).await.unwrap();
    // Locks and elections with the same name share a queue.
    failed(client.lock(&text).try_lock().await, ErrorKind::Locked);
    assert!(client.namespaced(&text).get(b"").await.is_err());
}

#[tokio::test(start_paused = true)]
async fn put_can_return_the_previous_pair() {
    let server = TestServer::start().await;
    let client = server.client();
    let first = client.put("/a", "1").prev_kv().await.unwrap();
    assert_eq!(
        (first.revision.get(), first.prev),
        (server.revision(), None)
    );
    let second = client.put("/a", "2").prev_kv().await.unwrap();
    let prev = second.prev.unwrap();
    assert_eq!(
        (prev.value_str(), prev.mod_revision()),
        (Some("1"), first.revision)
    );
    assert_eq!(second.revision, first.revision.next());
}

#[tokio::test(start_paused = true)]
async fn put_can_keep_the_value_or_lease() {
    let server = TestServer::start().await;
    let client = server.client();

    let lease = LeaseId::new(7).unwrap();
    failed(
        client.put("/a", "1").lease(lease).await,
        ErrorKind::LeaseNotFound,
    );
    failed(
        client.put("/a", "").ignore_value().await,
        ErrorKind::KeyNotFound,
    );
    failed(
        client.put("/a", "1").ignore_lease().await,
        ErrorKind::KeyNotFound,
    );

    client.put("/a", "1").await.unwrap();
    // The client omits the value, since the server would refuse the request.
    client.put("/a", "2").ignore_value().await.unwrap();
    let pair = client.get("/a").await.unwrap().unwrap();
    assert_eq!((pair.value_str(), pair.version()), (Some("1"), 2));

    client.put("/a", "3").ignore_lease().await.unwrap();
    assert_eq!(
        client.get("/a").await.unwrap().unwrap().value_str(),
        Some("3")
    );
}

#[tokio::test(start_paused = true)]
async fn delete_can_return_the_pairs_and_accepts_segments() {
    let server = TestServer::start().await;
    let client = server.client();
    for name in ["/t", "/t/1", "/t/2", "/t-x"] {
        client.put(name, name).await.unwrap();
    }
    let one = client.delete("/t/2").prev_kv().await.unwrap();
    assert_eq!((one.count, one.revision.get()), (1, server.revision()));
    assert_eq!(one.prev[0].value_str(), Some("/t/2"));
    assert!(
        client
            .delete("/none")
            .prev_kv()
            .await
            .unwrap()
            .prev
            .is_empty()
    );

    let before = server.revision();
    let both = client
        .delete_range(KeyRange::segment("/t"))
        .prev_kv()
        .await
        .unwrap();
    assert_eq!((both.count, both.revision.get()), (2, before + 1));
    assert_eq!(
        both.prev
            .iter()
            .filter_map(|pair| pair.key_str())
            .collect::<Vec<_>>(),
        ["/t", "/t/1"]
    );
    let rest = client.delete_range(KeyRange::all()).await.unwrap();
    assert_eq!(
        (rest.count, rest.prev.len()),
        (1, 0),
        "the deleted pairs were not requested"
    );
}

#[tokio::test(start_paused = true)]
async fn empty_intervals_affect_no_keys() {
    let server = TestServer::start().await;
    for client in [server.client(), server.client().namespaced("/t/")] {
        let written = client
            .put_all([("a", "1"), ("b", "1"), ("c", "1")])
            .await
            .unwrap();

        // The last two ends have a special meaning in the protocol.
        for end in ["a", "", "\0"] {
            let range = &KeyRange::interval("b", end);
            assert!(!range.contains("b") && !range.contains("c"));
            failed(
                client.delete_range(range.clone()).await,
                ErrorKind::InvalidArgument,
            );
            failed(
                client.txn().then(delete_range(range.clone())).await,
                ErrorKind::InvalidArgument,
            );
            failed(
                client.txn().when(each(range.clone()).exists()).await,
                ErrorKind::InvalidArgument,
            );
            failed(client.list(range.clone()).await, ErrorKind::InvalidArgument);
            failed(
                client.watch(range.clone()).await,
                ErrorKind::InvalidArgument,
            );
        }

        for same in ["b", "\0"] {
            let range = &KeyRange::interval(same, same);
            assert_eq!(client.delete_range(range.clone()).await.unwrap().count, 0);
            assert!(
                client
                    .txn()
                    .when(each(range.clone()).is_missing())
                    .then(delete_range(range.clone()))
                    .await
                    .unwrap()
                    .is_done()
            );

            let listed = client.list(range.clone()).await.unwrap();
            assert_eq!(
                (listed.pairs().len(), listed.revision()),
                (0, written),
                "an empty list has a revision too"
            );
            failed(
                client.watch(range.clone()).await,
                ErrorKind::InvalidArgument,
            );
        }

        let left = client.list(KeyRange::from_key("a")).await.unwrap();
        assert_eq!(left.pairs().len(), 3);
    }
}

#[tokio::test(start_paused = true)]
async fn compaction_drops_history() {
    let server = TestServer::start().await;
    let client = server.client();
    let old = client.put("/a", "1").await.unwrap();
    let new = client.put("/a", "2").await.unwrap();
    failed(client.compact(new.next()).await, ErrorKind::FutureRevision);
    assert_eq!(
        client.get("/a").at(old).await.unwrap().unwrap().value_str(),
        Some("1")
    );
    client.compact(new).physical().await.unwrap();
    failed(client.get("/a").at(old).await, ErrorKind::Compacted);
    failed(client.compact(new).await, ErrorKind::Compacted);
}

#[tokio::test(start_paused = true)]
async fn compaction_succeeds_after_a_lost_response() {
    let server = TestServer::start().await;
    let client = server
        .builder()
        .call_timeout(Duration::from_secs(30))
        .build()
        .unwrap();
    let new = client.put("/a", "1").await.unwrap();
    server.network.drop_responses(true);
    let compact = tokio::spawn(client.compact(new).into_future());
    let compacted = || server.node.view().compacted() == Some(new);
    crate::harness::until(compacted).await;
    server.network.cut();
    server.network.drop_responses(false);
    compact.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn put_all_uses_the_minimum_number_of_transactions() {
    let server = TestServer::with_flags(&["--max-txn-ops", "50"]).await;
    let client = server.client();
    assert_eq!(
        client.put_all(Vec::<(&str, &str)>::new()).await.unwrap(),
        Revision::ZERO
    );

    let before = server.revision();
    let pairs = (0..200).map(|n| (format!("/n/{n:03}"), n.to_string()));
    let revision = client.put_all(pairs).await.unwrap();
    let listed = client.list(KeyRange::prefix("/n/")).await.unwrap();
    assert_eq!(listed.pairs().len(), 200);
    assert!(
        listed
            .into_iter()
            .enumerate()
            .all(|(n, pair)| *pair.value() == n.to_string())
    );
    // Batches of 128 and 64 are refused, and 32 are accepted.
    assert_eq!(
        (revision.get(), server.revision()),
        (before + 7, before + 7)
    );

    // If a key occurs several times, the last value remains.
    let written = client
        .put_all([("/x", "1"), ("/y", "1"), ("/x", "2")])
        .batch(9)
        .await
        .unwrap();
    assert_eq!(written.get(), before + 9);
    assert_eq!(
        client.get("/x").await.unwrap().unwrap().value_str(),
        Some("2")
    );

    failed(
        client.put_all([("/z", "1"), ("", "1")]).batch(1).await,
        ErrorKind::InvalidArgument,
    );
    assert!(
        client.get("/z").await.unwrap().is_some(),
        "the pairs before the failure are written"
    );
}
