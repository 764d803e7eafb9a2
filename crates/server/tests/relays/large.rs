//! Relays of a source with many keys.

use std::time::Duration;

use stentor_client::Client;
use stentor_harness::network::Mode;
use stentor_proto::relaypb::status_response::State;
use stentor_relay::{Relay, RelayMetrics, Source};
use tokio_util::task::AbortOnDropHandle;

use super::{CLUSTER, Pair};
use crate::harness::TestMember;

#[tokio::test(start_paused = true)]
async fn changes_are_copied_during_a_long_comparison_after_a_restart() {
    let source = TestMember::start(&[CLUSTER]).await;
    let port = source.port();
    let direct = Client::builder(["source:1"]).connector(move |_| std::future::ready(port.connect())).build().unwrap();
    for first in (0..40_000).step_by(100) {
        direct.put_all((first..first + 100).map(|n| (format!("{n}"), "v"))).await.unwrap();
    }
    let pair = Pair::relay(source, |client| client).await;
    pair.is_copying.send_replace(false);
    let changed = direct.put("k", "v").await.unwrap();
    pair.link.set(Mode::Slow(Duration::from_millis(400)));
    let source = Source::new(pair.copy.source().client().clone());
    let restarted = Relay::new(pair.copy.node().clone(), source, RelayMetrics::default());
    let running = AbortOnDropHandle::new(tokio::spawn(restarted.clone().run()));
    restarted.reached(changed).await;
    assert_eq!((restarted.state(), restarted.status().borrow().is_ready), (State::Verifying, false));
    restarted.ready().await;
    drop((running, restarted));
    pair.stop().await;
}
