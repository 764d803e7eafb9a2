//! A follower that has more watchers than it can serve.

use prost::Message as _;
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::{WatchCreateRequest, WatchRequest};
use stentor_proto::grpc::framing;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::*;
use crate::http_get;
use crate::resources::metric;

/// Watches `hot` with many ranges, for each of which the server encodes the events again. Discarding them takes far less time.
async fn watch_and_discard(address: String) {
    let socket = TcpStream::connect(address).await.unwrap();
    let mut builder = h2::client::Builder::new();
    builder
        .initial_window_size(1 << 30)
        .initial_connection_window_size(1 << 30);
    let (mut client, connection) = builder.handshake::<_, bytes::Bytes>(socket).await.unwrap();
    let mut creates = Vec::new();
    for n in 0..50_000 {
        let create = WatchCreateRequest {
            key: "hot".into(),
            range_end: format!("hot{n}").into(),
            ..Default::default()
        };
        let request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        framing::append(&mut creates, |to| request.encode(to)).unwrap();
    }
    let request = http::Request::post("http://x/etcdserverpb.Watch/Watch")
        .header("content-type", "application/grpc");
    let (response, mut requests) = client
        .send_request(request.body(()).unwrap(), false)
        .unwrap();
    requests.send_data(creates.into(), false).unwrap();
    let reading = async {
        let mut body = response.await.unwrap().into_body();
        while let Some(Ok(bytes)) = body.data().await {
            body.flow_control().release_capacity(bytes.len()).unwrap();
        }
    };
    tokio::join!(connection, reading).0.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchers_on_a_follower_slow_only_the_writes_of_their_keys() {
    let three = start_three(&[]);
    let leader = three.leader(ALL).await.unwrap();
    let mut tasks = JoinSet::new();
    tasks.spawn(watch_and_discard(three[(leader + 1) % 3].address()));
    // Returns whether any of some puts had to wait.
    let waits = async |key| {
        let name = "stentor_backpressure_seconds_total{reason=\"other_member\"}";
        let waited = || metric(&http_get(three[leader].port, "/metrics"), name);
        let before = waited();
        futures::future::join_all(
            (0..10).map(async |_| put_until_done(&mut three.kv(leader), key, "").await),
        )
        .await;
        waited() > before
    };
    let due = Instant::now() + TIMEOUT;
    let mut slowed_in_a_row = 0;
    while slowed_in_a_row < 2 {
        assert!(Instant::now() < due, "no write was slowed");
        assert!(!waits("cold").await);
        slowed_in_a_row = if waits("hot").await {
            slowed_in_a_row + 1
        } else {
            0
        };
    }
}
