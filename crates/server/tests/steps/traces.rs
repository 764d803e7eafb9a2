//! The export of traces.

use std::net::TcpListener;
use std::time::Duration;

use stentor_proto::etcdserverpb::kv_client::KvClient;
use tokio::time::{Instant, sleep};

use super::collector::{CLIENT_SPAN, Collector, ENABLE, SAMPLE_ALL, TRACE, address_flag, traced};
use crate::harness::{TestMember, auth, get, put};
use crate::watch::client::{Watching, from, key};

#[tokio::test]
async fn a_sampled_call_joins_its_clients_trace_without_secrets() {
    let mut collector = Collector::start();
    let name = "--distributed-tracing-service-name=ledger";
    let server = TestMember::start(&[ENABLE, &collector.flag, name, "--bcrypt-cost=4"]).await;
    auth::set_up(server.channel()).await;
    let token = auth::log_in(server.channel(), "alice").await;
    let mut kv = KvClient::with_interceptor(server.channel(), token.clone());

    kv.range(traced(get("apple"), "00")).await.unwrap();
    kv.put(traced(put("apple", "secret"), "01")).await.unwrap();

    let call = collector
        .span(|span| span.parent_span_id == CLIENT_SPAN)
        .await;
    assert_eq!(call.name, "etcdserverpb.KV/Put");
    assert_eq!(call.trace_id, TRACE);

    let mut steps = collector.spans();
    steps.retain(|span| *span != call);
    let names: Vec<_> = steps.iter().map(|span| &span.name).collect();
    assert_eq!(names, ["receive", "admission", "sync", "apply", "send"]);
    for step in &steps {
        assert_eq!(step.trace_id, TRACE);
        assert_eq!(step.parent_span_id, call.span_id);
        assert!(step.start_time_unix_nano >= call.start_time_unix_nano);
        assert!(step.end_time_unix_nano <= call.end_time_unix_nano);
    }

    let dump = collector.dump();
    for text in ["ledger", "alice", "apple"] {
        assert!(dump.contains(text), "{text} is missing: {dump}");
    }
    assert!(
        !dump.contains("secret") && !dump.contains(&token.0),
        "{dump}"
    );
}

#[tokio::test]
async fn catching_up_is_exported_while_the_stream_is_open() {
    let mut collector = Collector::start();
    let server = TestMember::start(&[ENABLE, &collector.flag, SAMPLE_ALL]).await;
    let first = server.put("k", "1").await;
    server.put("k", "2").await;

    let mut watching = Watching::open(server.channel()).await;
    watching.watch(from(first, key("k"))).await;
    let catch_up = collector.span(|span| span.name == "catch_up").await;
    assert!(
        format!("{catch_up:?}").contains("IntValue(2)"),
        "{catch_up:?}"
    );

    drop(watching);
    let stream = collector
        .span(|span| span.span_id == catch_up.parent_span_id)
        .await;
    assert_eq!(stream.name, "etcdserverpb.Watch/Watch");
}

#[tokio::test(start_paused = true)]
async fn a_silent_collector_holds_up_neither_calls_nor_a_stop() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = address_flag(silent.local_addr().unwrap());
    let server = TestMember::start(&[ENABLE, &address, SAMPLE_ALL]).await;
    server.put("k", "v").await;
    sleep(Duration::from_secs(1)).await;

    let begun = Instant::now();
    server.put("k", "v").await;
    assert_eq!(begun.elapsed(), Duration::ZERO);

    server.stop().await;
    assert!(begun.elapsed() < Duration::from_secs(2));
}
