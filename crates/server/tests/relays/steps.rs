//! Where the time of a relay's calls goes.

use stentor_harness::network::Mode;
use tokio::time::timeout;

use super::Pair;
use crate::harness::{get, put};
use crate::steps::DELAY;
use crate::steps::warnings::Warnings;

#[tokio::test(start_paused = true)]
async fn a_relay_tells_a_distant_source_from_a_late_copy() {
    let pair = Pair::start().await;
    let warnings = Warnings::collect();
    let mut kv = pair.relay.kv();

    pair.link.set(Mode::Slow(DELAY / 2));
    kv.put(put("k", "v")).await.unwrap();
    assert_eq!(warnings.next().await["slowest_step"], "source");
    kv.range(get("k")).await.unwrap();
    assert_eq!(warnings.next().await["slowest_step"], "source");

    pair.is_copying.send_replace(false);
    timeout(4 * DELAY, kv.put(put("k", "v"))).await.unwrap_err();
    assert_eq!(warnings.next().await["slowest_step"], "copy");
}

#[cfg(feature = "otlp")]
#[tokio::test]
async fn the_span_of_the_source_is_a_child_of_the_relays() {
    use crate::harness::TestMember;
    use crate::steps::collector::{CLIENT_SPAN, Collector, ENABLE, traced};

    let mut collector = Collector::start();
    let source = TestMember::start(&[super::CLUSTER, ENABLE, &collector.flag]).await;
    let pair = Pair::relay_with(source, "", &[ENABLE, &collector.flag], |client| client).await;

    let request = traced(put("k", "v"), "01");
    pair.relay.kv().put(request).await.unwrap();

    let relay = collector
        .span(|span| span.parent_span_id == CLIENT_SPAN)
        .await;
    let apply = collector.span(|span| span.name == "apply").await;
    let source = collector
        .span(|span| span.span_id == apply.parent_span_id)
        .await;
    assert_eq!(source.parent_span_id, relay.span_id);
}
