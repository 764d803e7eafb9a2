use stentor_testkit::TestServer;

use super::*;

const NAMES: Prefixes = Prefixes {
    source: Bytes::from_static(b"/a/"),
    destination: Bytes::from_static(b"/b/"),
};

/// Runs a test with a mirror between two servers.
async fn mirrored(
    source: &TestServer,
    destination: &TestServer,
    from: Option<Revision>,
    test: impl AsyncFnOnce(&Cell<u64>),
) {
    let written = Cell::new(0);
    let mut mirror = Mirror::new(source.client(), destination.client(), NAMES, 2, &written);
    tokio::select! {
        ended = mirror.run(from) => panic!("{ended:?}"),
        () = test(&written) => {}
    }
}

/// Waits until the destination has exactly these keys and values below `/b/`.
async fn has(destination: &TestServer, expected: &[(&str, &str)]) {
    let client = destination.client();
    let mut watch = client
        .watch(KeyRange::all())
        .from(Revision::FIRST)
        .await
        .unwrap();
    loop {
        let destination = client.list(KeyRange::prefix("/b/")).await.unwrap();
        let pairs = destination
            .pairs()
            .iter()
            .map(|pair| (pair.key_str().unwrap(), pair.value_str().unwrap()));
        if pairs.eq(expected.iter().copied()) {
            return;
        }
        watch.next().await.unwrap().unwrap();
    }
}

async fn servers() -> (TestServer, TestServer) {
    (
        TestServer::start().await.unwrap(),
        TestServer::start().await.unwrap(),
    )
}

#[tokio::test(start_paused = true)]
async fn existing_keys_are_copied_before_changes() {
    let (source, destination) = servers().await;
    for (key, value) in [("/a/1", "x"), ("/a/2", "x"), ("/a/3", "x"), ("/other", "x")] {
        source.put(key, value).await.unwrap();
    }
    destination.put("/b/own", "y").await.unwrap();

    mirrored(&source, &destination, None, async |written| {
        has(
            &destination,
            &[("/b/1", "x"), ("/b/2", "x"), ("/b/3", "x"), ("/b/own", "y")],
        )
        .await;

        source.delete("/a/1").await.unwrap();
        source.put("/a/2", "z").await.unwrap();
        has(
            &destination,
            &[("/b/2", "z"), ("/b/3", "x"), ("/b/own", "y")],
        )
        .await;
        assert!(destination.client().get("/other").await.unwrap().is_none());

        // The counter is updated after the response to the last write.
        while written.get() < 5 {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn changes_lost_to_compaction_are_recovered() {
    let (source, destination) = servers().await;
    for key in ["/a/gone", "/a/kept", "/a/new-value"] {
        source.put(key, "1").await.unwrap();
    }
    destination.put("/b/own", "y").await.unwrap();

    mirrored(&source, &destination, None, async |_| {
        has(
            &destination,
            &[
                ("/b/gone", "1"),
                ("/b/kept", "1"),
                ("/b/new-value", "1"),
                ("/b/own", "y"),
            ],
        )
        .await;

        source.unreachable();
        source.delete("/a/gone").await.unwrap();
        source.put("/a/new-value", "2").await.unwrap();
        source.put("/a/created", "2").await.unwrap();
        source.compact().await.unwrap();
        source.reachable();

        let expected = [
            ("/b/created", "2"),
            ("/b/kept", "1"),
            ("/b/new-value", "2"),
            ("/b/own", "y"),
        ];
        has(&destination, &expected).await;

        // Unchanged keys are not written again.
        let kept = destination.client().get("/b/kept").await.unwrap().unwrap();
        assert_eq!(kept.version(), 1);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_restored_source_stops_the_mirror_and_keeps_the_copy() {
    let (source, destination) = servers().await;
    source.put("/a/1", "old").await.unwrap();
    let backup = source.save().unwrap();
    source.put("/a/1", "lost").await.unwrap();
    source.put("/a/2", "lost").await.unwrap();

    let written = Cell::new(0);
    let mut mirror = Mirror::new(source.client(), destination.client(), NAMES, 2, &written);
    let lose = async {
        has(&destination, &[("/b/1", "lost"), ("/b/2", "lost")]).await;
        source.restore(&backup).await.unwrap();
    };
    let (ended, ()) = tokio::join!(mirror.run(None), lose);

    assert_eq!(ended.unwrap_err().kind(), ErrorKind::HistoryReset);
    has(&destination, &[("/b/1", "lost"), ("/b/2", "lost")]).await;
}

#[tokio::test(start_paused = true)]
async fn changes_at_the_start_revision_are_copied_even_if_compacted() {
    let (source, destination) = servers().await;
    source.put("/a/1", "1").await.unwrap();
    let from = source.put("/a/1", "2").await.unwrap();
    destination.put("/b/1", "1").await.unwrap();
    source.put("/a/2", "1").await.unwrap();

    let written = Cell::new(0);
    let mut mirror = Mirror::new(source.client(), destination.client(), NAMES, 2, &written);
    mirror.mark_copied(from).await.unwrap();
    // None of these changes was copied before they were compacted.
    source.compact().await.unwrap();
    tokio::select! {
        ended = mirror.follow(None) => panic!("{ended:?}"),
        () = has(&destination, &[("/b/1", "2"), ("/b/2", "1")]) => {}
    }

    // History can also begin at the revision itself.
    let from = source.put("/a/1", "3").await.unwrap();
    source.compact().await.unwrap();
    let mut mirror = Mirror::new(source.client(), destination.client(), NAMES, 2, &written);
    mirror.mark_copied(from).await.unwrap();
    tokio::select! {
        ended = mirror.follow(None) => panic!("{ended:?}"),
        () = has(&destination, &[("/b/1", "3"), ("/b/2", "1")]) => {}
    }
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_destination_is_retried() {
    let (source, destination) = servers().await;
    source.put("/a/1", "1").await.unwrap();
    mirrored(&source, &destination, None, async |_| {
        has(&destination, &[("/b/1", "1")]).await;
        destination.unreachable();
        source.put("/a/1", "2").await.unwrap();
        // Exceeds the timeout of every call.
        tokio::time::sleep(Duration::from_secs(600)).await;
        destination.reachable();
        has(&destination, &[("/b/1", "2")]).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_future_start_revision_waits() {
    let (source, destination) = servers().await;
    let now = source.put("/a/before", "1").await.unwrap();
    mirrored(&source, &destination, Some(now.next().next()), async |_| {
        // Exceeds the timeout of every call.
        tokio::time::sleep(Duration::from_secs(600)).await;
        source.put("/a/still-before", "1").await.unwrap();
        source.put("/a/after", "1").await.unwrap();
        has(&destination, &[("/b/after", "1")]).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_start_revision_skips_the_initial_copy() {
    // Without net changes, only the mirror knows which keys to delete.
    let flags = ["--watch-survives-compaction=false"];
    let source = TestServer::start_with(&flags).await.unwrap();
    let destination = TestServer::start().await.unwrap();
    source.put("/a/before", "1").await.unwrap();
    let deleted = source.put("/a/deleted", "1").await.unwrap();
    destination.put("/b/deleted", "1").await.unwrap();

    mirrored(&source, &destination, Some(deleted.next()), async |_| {
        source.put("/a/after", "1").await.unwrap();
        has(&destination, &[("/b/after", "1"), ("/b/deleted", "1")]).await;

        source.unreachable();
        source.delete("/a/deleted").await.unwrap();
        source.put("/other", "1").await.unwrap();
        source.compact().await.unwrap();
        source.reachable();
        has(&destination, &[("/b/after", "1")]).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_compacted_start_revision_is_an_error() {
    let (source, destination) = servers().await;
    let first = source.put("/a/1", "1").await.unwrap();
    source.put("/a/1", "2").await.unwrap();
    source.compact().await.unwrap();
    let written = Cell::new(0);
    let mut mirror = Mirror::new(source.client(), destination.client(), NAMES, 2, &written);
    let error = mirror.run(Some(first)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Compacted, "{error}");
}

#[test]
fn batches_respect_the_servers_transaction_limit() {
    let change = |bytes| MirroredChange {
        key: Bytes::from_static(b"k"),
        value: Some(Bytes::from(vec![b'x'; bytes])),
        revision: Revision::FIRST,
    };
    assert_eq!(fitting_changes(&[change(1), change(1), change(1)], 2), 2);
    assert_eq!(
        fitting_changes(
            &[
                change(MAX_TXN_BYTES / 2),
                change(MAX_TXN_BYTES / 2),
                change(1)
            ],
            9
        ),
        1,
        "keys take space too"
    );
    assert_eq!(
        fitting_changes(&[change(2 * MAX_TXN_BYTES), change(1)], 9),
        1
    );
}
