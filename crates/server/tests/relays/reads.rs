//! Reads: which ones the relay serves, and that they see every write of the source.

use futures::future::join_all;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{CompactionRequest, RangeRequest};

use super::{Pair, RELAY, SOURCE, member};
use crate::harness::{compact_at, get, get_at, refused, serializable, txn_of, until};

#[tokio::test(start_paused = true)]
async fn a_linearizable_read_waits_until_the_copy_has_every_earlier_write() {
    let pair = Pair::start().await;
    pair.is_copying.send_replace(false);
    pair.source.put("a", "1").await;
    assert_eq!(pair.read(serializable("a")).await, (None, RELAY));
    let before = pair.questions();
    let copied = async {
        until(|| pair.questions() > before).await;
        pair.is_copying.send_replace(true);
    };
    let (read, ()) = tokio::join!(pair.read(get("a")), copied);
    assert_eq!(read, (Some("1".to_owned()), RELAY));
}

#[tokio::test(start_paused = true)]
async fn the_source_serves_reads_while_the_copy_lags() {
    let pair = Pair::start().await;
    pair.is_copying.send_replace(false);
    pair.source.put("a", "1").await;
    assert_eq!(pair.read(get("a")).await, (Some("1".to_owned()), SOURCE));
    pair.is_copying.send_replace(true);
    pair.caught_up().await;
    assert_eq!(pair.read(get("a")).await, (Some("1".to_owned()), RELAY));
}

#[tokio::test(start_paused = true)]
async fn reads_that_wait_share_one_question() {
    let pair = Pair::start().await;
    pair.source.put("a", "1").await;
    let before = pair.questions();
    let mut kv = pair.relay.kv();
    kv.range(get("a")).await.unwrap();
    let reads = (0..100).map(|_| {
        let mut kv = kv.clone();
        async move { kv.range(get("a")).await.unwrap().into_inner() }
    });
    for response in join_all(reads).await {
        assert_eq!((response.kvs.len(), member(response.header)), (1, RELAY));
    }
    let asked = pair.questions() - before;
    assert!((2..=10).contains(&asked), "{asked} questions for 101 reads");
}

#[tokio::test(start_paused = true)]
async fn a_transaction_that_only_reads_is_served_by_the_relay() {
    let pair = Pair::start().await;
    pair.source.put("a", "1").await;

    let mut kv = pair.relay.kv();
    let read = kv
        .txn(txn_of(Request::RequestRange(get("a"))))
        .await
        .unwrap()
        .into_inner();
    assert_eq!((read.responses.len(), member(read.header)), (1, RELAY));

    let written = kv
        .txn(txn_of(Request::RequestPut(crate::harness::put("a", "2"))))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(member(written.header), SOURCE);
    assert_eq!(
        pair.read(serializable("a")).await,
        (Some("2".to_owned()), RELAY)
    );
}

#[tokio::test(start_paused = true)]
async fn history_that_was_compacted_in_the_copy_is_read_at_the_source() {
    let pair = Pair::start().await;
    let first = pair.source.put("a", "1").await;
    let last = pair.source.put("a", "2").await;
    pair.caught_up().await;
    assert_eq!(
        pair.read(get_at("a", first)).await,
        (Some("1".to_owned()), RELAY)
    );

    pair.copy.compact(pair.copy.revision()).await.unwrap();
    assert_eq!(
        pair.read(get_at("a", first)).await,
        (Some("1".to_owned()), SOURCE)
    );

    let mut kv = pair.relay.kv();
    kv.compact(CompactionRequest {
        revision: last,
        physical: true,
    })
    .await
    .unwrap();
    refused(kv.range(get_at("a", first)).await, EtcdError::Compacted);
}

#[tokio::test(start_paused = true)]
async fn a_compaction_at_the_source_applies_to_the_copy() {
    let pair = Pair::start().await;
    for n in 0..20 {
        pair.source.put("a", n.to_string()).await;
    }
    pair.caught_up().await;
    pair.source.kv().compact(compact_at(13)).await.unwrap();

    let mut kv = pair.relay.kv();
    refused(kv.range(get_at("a", 12)).await, EtcdError::Compacted);
    assert_eq!(
        pair.copy.oldest_readable_revision().get(),
        1,
        "a linearizable read doesn't depend on the periodic check"
    );

    until(|| pair.copy.oldest_readable_revision().get() > 1).await;
    let compacted = RangeRequest {
        revision: 12,
        ..serializable("a")
    };
    refused(kv.range(compacted).await, EtcdError::Compacted);
    assert_eq!(
        pair.read(get_at("a", 13)).await,
        (Some("11".to_owned()), RELAY)
    );
}
