//! Crosses the ways in which programs reach a cluster with the ways in which a member fails.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::response::IntoResponse as _;
use hyper_util::rt::TokioIo;
use stentor_client::{Client, ClientBuilder, KeyRange, WatchItem};
use stentor_harness::cluster::Cluster as _;
use stentor_harness::in_process::TestCluster;
use stentor_harness::network::Mode;
use stentor_harness::settings::quick_or_ci;
use tokio::io::DuplexStream;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tower::ServiceExt as _;

use crate::harness::{Route, TestListener, TestServer, over, soon};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Topology {
    ThreeEndpoints,
    /// Leads to one member, until that is removed from the name for its failure.
    OneName,
    /// Takes turns for each connection, and has no health checks.
    TcpBalancer,
    /// Takes turns for each call, acknowledges pings itself, and has neither health checks nor timeouts.
    Http2Proxy,
    /// A TCP balancer behind a link with a round trip of 200 ms.
    SlowLink,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Kill,
    Freeze,
    CutOff,
    /// The open connections to the member lose all data, but new ones work.
    SilentLoss,
}

/// Time limits from the fault on, as stated in docs/reference/client.md.
const GET_RECOVERS: Duration = Duration::from_secs(10);
const WATCH_RECOVERS: Duration = Duration::from_secs(20);
const WATCH_RECOVERS_BEHIND_PROXY: Duration = Duration::from_secs(45);
const OUTAGE_IS_REPORTED: Duration = Duration::from_secs(21);

const TTL: Duration = Duration::from_secs(10);

/// The network between the client and the members.
struct Front {
    topology: Topology,
    routes: Mutex<[Route; 3]>,
    turn: AtomicUsize,
}

impl Front {
    fn dial(&self, index: usize) -> io::Result<DuplexStream> {
        self.routes.lock().unwrap()[index].dial()
    }

    fn next(&self) -> usize {
        self.turn.fetch_add(
            usize::from(self.topology != Topology::OneName),
            Ordering::Relaxed,
        ) % 3
    }

    fn builder(self: Arc<Front>) -> ClientBuilder {
        let endpoints = ["a:1", "b:1", "c:1"];
        let count = if self.topology == Topology::ThreeEndpoints {
            3
        } else {
            1
        };
        let proxy = self.clone().proxy();
        let slow = Route::default();
        slow.set(Mode::Slow(Duration::from_millis(100)));

        Client::builder(&endpoints[..count]).connector(move |endpoint| {
            std::future::ready(match self.topology {
                Topology::ThreeEndpoints => self.dial(
                    endpoints
                        .iter()
                        .position(|it| *it == endpoint.as_str())
                        .unwrap(),
                ),
                Topology::OneName | Topology::TcpBalancer => self.dial(self.next()),
                Topology::Http2Proxy => proxy.port().connect(),
                Topology::SlowLink => slow.connect(|| self.dial(self.next())),
            })
        })
    }

    fn proxy(self: Arc<Front>) -> TestListener {
        let upstreams = [0, 1, 2].map(|index| {
            let front = self.clone();
            let connect =
                tower::service_fn(move |_| std::future::ready(front.dial(index).map(TokioIo::new)));
            Channel::from_static("http://member").connect_with_connector_lazy(connect)
        });
        TestListener::of_handler(axum::routing::any(
            async move |request: axum::extract::Request| match upstreams[self.next()]
                .clone()
                .oneshot(request.map(tonic::body::Body::new))
                .await
            {
                Ok(response) => response.into_response(),
                Err(_) => http::StatusCode::BAD_GATEWAY.into_response(),
            },
        ))
    }

    async fn inject(&self, cluster: &mut TestCluster, member: usize, fault: Fault) {
        let route = self.routes.lock().unwrap()[member - 1].clone();
        if matches!(fault, Fault::Freeze | Fault::SilentLoss) {
            route.set(Mode::Held);
        }
        match fault {
            Fault::Kill => {
                route.disconnect();
                cluster.kill(member).await;
            }
            Fault::Freeze | Fault::CutOff => {
                cluster
                    .network
                    .set_reachable(member, &cluster.others(member), false)
            }
            Fault::SilentLoss => {
                self.routes.lock().unwrap()[member - 1] = Route::to(cluster.port(member))
            }
        }
    }
}

/// Writes twice for each endpoint that a client may have, and counts the failures.
async fn failed_puts(client: &Client) -> usize {
    let mut failures = 0;
    for _ in 0..6 {
        failures += usize::from(client.put("other", "").await.is_err());
    }
    failures
}

/// Runs one cell. Returns whether the fault has hit the watch.
async fn cell(topology: Topology, fault: Fault, writes: Option<Duration>, victim: usize) -> bool {
    println!("{topology:?}, {fault:?} of member {victim}, writes every {writes:?}");
    let mut cluster =
        TestCluster::start(3, &["--heartbeat-interval=100", "--election-timeout=1000"]).await;
    let routes = Mutex::new([1, 2, 3].map(|member| Route::to(cluster.port(member))));
    let front = Arc::new(Front {
        topology,
        routes,
        turn: AtomicUsize::new(0),
    });

    let client = front.clone().builder().seed(1).build().unwrap();
    let lock = client.lock("lock").ttl(TTL).await.unwrap();
    let mut watch = client.watch(KeyRange::key("k")).notices().await.unwrap();
    let copy = client.reflect(KeyRange::all()).start();
    soon(copy.ready()).await.unwrap();

    let direct = Route::to(cluster.port(victim % 3 + 1)).client();
    let writer = direct.clone();
    let writer = tokio::spawn(async move {
        loop {
            sleep(writes.unwrap_or(Duration::MAX)).await;
            writer.put("other", "").await.ok();
        }
    });
    sleep(Duration::from_secs(2)).await;

    front.inject(&mut cluster, victim, fault).await;
    let begun = Instant::now();
    let mut was_hit = false;

    let dns = async {
        sleep(Duration::from_secs(3)).await;
        if topology == Topology::OneName {
            front.turn.store(victim, Ordering::Relaxed);
        }
    };
    let get = async {
        client
            .with_call_timeout(GET_RECOVERS)
            .get("k")
            .await
            .unwrap();
        println!("  get: {:?}", begun.elapsed());
    };
    let watched = async {
        while direct.put("k", "").await.is_err() {}
        while !matches!(watch.next().await.unwrap().unwrap(), WatchItem::Events(_)) {
            was_hit = true;
        }
        copy.wait_until(|pairs| pairs.contains_key("k"))
            .await
            .unwrap();
        println!("  watch and reflector: {:?}", begun.elapsed());
    };

    let limit = if topology == Topology::Http2Proxy {
        WATCH_RECOVERS_BEHIND_PROXY
    } else {
        WATCH_RECOVERS
    };
    let ((), (), watched, lost) = tokio::join!(
        dns,
        get,
        timeout(limit, watched),
        timeout(2 * TTL, lock.lost())
    );
    watched.expect("the watch and the reflector recover");
    lost.expect_err("the lock survives");

    // The proxy goes on sending a share of the writes to the victim.
    if topology != Topology::Http2Proxy {
        // One may still find a connection that has been idle since the fault.
        let failures = failed_puts(&client).await;
        assert!(failures <= 1, "{failures} writes have failed");
    }

    // No healthy member is left.
    writer.abort();
    let rest = if fault == Fault::Kill {
        cluster.others(victim)
    } else {
        cluster.members()
    };
    let fault = if fault == Fault::SilentLoss {
        Fault::Freeze
    } else {
        fault
    };
    for member in rest {
        front.inject(&mut cluster, member, fault).await;
    }

    let reported = async {
        assert!(client.get("k").await.unwrap_err().is_retryable());
        lock.lost().await;
        while !matches!(
            watch.next().await.unwrap().unwrap(),
            WatchItem::Interrupted(_)
        ) {}
        crate::harness::until(|| copy.status().out_of_sync.is_some()).await;
    };
    timeout(OUTAGE_IS_REPORTED, reported)
        .await
        .expect("the outage is reported");
    was_hit
}

#[test]
fn clients_reach_a_healthy_member_or_report_that_there_is_none() {
    use Topology::{Http2Proxy, OneName, SlowLink, TcpBalancer, ThreeEndpoints};
    let runtime = || {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .start_paused(true)
            .build()
            .unwrap()
    };
    for topology in [ThreeEndpoints, OneName, TcpBalancer, SlowLink, Http2Proxy] {
        for fault in [Fault::Kill, Fault::Freeze, Fault::CutOff, Fault::SilentLoss] {
            for writes in quick_or_ci(vec![None], vec![None, Some(Duration::from_millis(250))]) {
                let mut hits =
                    (1..=3).map(|victim| runtime().block_on(cell(topology, fault, writes, victim)));
                assert!(hits.any(|was_hit| was_hit), "no fault has hit the watch");
                if stentor_harness::settings::count("STENTOR_TEST_FULL", 0) > 0 {
                    hits.for_each(drop);
                }
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn writes_leave_a_proxy_whose_member_is_silent() {
    let server = TestServer::start().await;
    let upstreams = [server.other_network(), server.other_network()];
    let proxies = upstreams.clone().map(|route| {
        let routes = Mutex::new([route.clone(), route.clone(), route]);
        Arc::new(Front {
            topology: Topology::Http2Proxy,
            routes,
            turn: AtomicUsize::new(0),
        })
        .proxy()
    });

    let client = over(proxies.each_ref().map(|proxy| Route::to(proxy.port())))
        .build()
        .unwrap();
    client.put("k", "").await.unwrap();

    let mut failures = 0;
    for upstream in upstreams {
        upstream.set(Mode::Held);
        failures += failed_puts(&client).await;
        upstream.set(Mode::Slow(Duration::ZERO));
        sleep(Duration::from_secs(30)).await;
    }
    assert!((1..=2).contains(&failures), "{failures} writes have failed");
}
