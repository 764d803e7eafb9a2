//! Relays of another cluster: which calls they serve from their copy, and that the responses are those of the source.
//!
//! The tests decide when the relay copies changes, and when it can reach the source.

mod audit;
mod calls;
mod damage;
mod large;
mod levels;
mod logins;
mod memory;
mod migration;
mod permissions;
mod prefix;
mod reads;
mod sharing;
mod steps;
mod watches;

use std::pin::pin;
use std::sync::Arc;

use stentor_client::{Client, ClientBuilder};
use stentor_harness::network::Link;
use stentor_proto::etcdserverpb::{RangeRequest, ResponseHeader};
use stentor_relay::requests::RelayLayer;
use stentor_relay::{Relay, RelayMetrics, SourceCluster};
use tokio::sync::watch;

use crate::harness::{Setup, TestMember};
use crate::watch::client::metric;

const CLUSTER: &str = "--cluster-id=0xc1";
/// Ids of the members, which show who has responded.
const SOURCE: u64 = 0xa1;
const RELAY: u64 = 0xf1;

/// A cluster and its relay.
struct Pair {
    source: TestMember,
    relay: TestMember,
    copy: Arc<Relay>,
    is_copying: watch::Sender<bool>,
    /// Link from the relay to the source.
    link: Link,
}

impl Pair {
    async fn start() -> Pair {
        Pair::relay(Pair::source().await, |client| client).await
    }

    async fn source() -> TestMember {
        TestMember::start(&[CLUSTER, "--member-id=0xa1"]).await
    }

    /// Starts a relay of `source`, which connects with these credentials.
    async fn relay(
        source: TestMember,
        credentials: impl FnOnce(ClientBuilder) -> ClientBuilder,
    ) -> Pair {
        Pair::relay_prefix(source, "", credentials).await
    }

    /// Like [`Pair::relay`], for the keys with a prefix.
    async fn relay_prefix(
        source: TestMember,
        prefix: &'static str,
        credentials: impl FnOnce(ClientBuilder) -> ClientBuilder,
    ) -> Pair {
        Pair::relay_with(source, prefix, &[], credentials).await
    }

    /// Like [`Pair::relay_prefix`], with further flags for the relay.
    async fn relay_with(
        source: TestMember,
        prefix: &'static str,
        flags: &[&str],
        credentials: impl FnOnce(ClientBuilder) -> ClientBuilder,
    ) -> Pair {
        let link = Link::default();
        let is_copying = watch::Sender::new(true);
        let client = credentials(client_through(&link, &source)).build().unwrap();

        let mut layer = None;
        let setup = Setup::of_relay(&[&[CLUSTER, "--member-id=0xf1"], flags].concat());
        let relay = setup
            .start_with(|member| {
                let relay = Relay::new(
                    member.node.clone(),
                    SourceCluster::new(client).with_prefix(prefix),
                    RelayMetrics::default(),
                );
                member.with_requests(layer.insert(RelayLayer::new(relay)))
            })
            .await;

        let layer = layer.unwrap();
        let copy = layer.relay().clone();
        tokio::spawn(copy_while(is_copying.subscribe(), copy.clone()));
        layer.ready().await;
        Pair {
            source,
            relay,
            copy,
            is_copying,
            link,
        }
    }

    /// Stops both members.
    async fn stop(self) {
        let Pair {
            source,
            relay,
            copy,
            is_copying,
            ..
        } = self;
        // Ends the task that copies.
        drop(is_copying);
        drop(copy);
        relay.stop().await;
        source.stop().await;
    }

    /// Waits until the relay has copied everything.
    async fn caught_up(&self) {
        self.copy.reached(self.source.node.view().revision()).await;
    }

    /// Reads a key at the relay. Returns its value, if it exists, and the member that has responded.
    async fn read(&self, request: RangeRequest) -> (Option<String>, u64) {
        let response = self.relay.kv().range(request).await.unwrap().into_inner();
        let value = response
            .kvs
            .first()
            .map(|pair| String::from_utf8(pair.value.to_vec()).unwrap());
        (value, member(response.header))
    }

    /// Returns the number of transactions that the source has received. The relay asks for revisions and permissions
    /// with them.
    fn questions(&self) -> u64 {
        let labels = r#"{grpc_method="Txn",grpc_service="etcdserverpb.KV",grpc_type="unary"}"#;
        metric(&self.source, &format!("grpc_server_started_total{labels}"))
    }
}

/// Copies changes while the test allows it.
async fn copy_while(mut is_copying: watch::Receiver<bool>, copy: Arc<Relay>) {
    let mut run = pin!(copy.run());
    while is_copying.wait_for(|is_copying| *is_copying).await.is_ok() {
        tokio::select! {
            biased;
            paused = is_copying.wait_for(|is_copying| !is_copying) => {
                if paused.is_err() {
                    return;
                }
            }
            error = &mut run => panic!("the copy has ended: {error}"),
        }
    }
}

/// Configures a client that reaches the source through this link.
fn client_through(link: &Link, source: &TestMember) -> ClientBuilder {
    let link = link.clone();
    let port = source.port();
    Client::builder(["source:1"])
        .connector(move |_| std::future::ready(link.connect(|| port.connect())))
}

fn member(header: Option<ResponseHeader>) -> u64 {
    header.unwrap().member_id
}
