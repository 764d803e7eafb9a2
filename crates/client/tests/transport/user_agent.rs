//! Tests the user agent that a member receives.

use hyper_util::rt::TokioIo;
use stentor_client::KeyRange;
use stentor_proto::introspectionpb::WatchersRequest;
use stentor_proto::introspectionpb::introspection_client::IntrospectionClient;
use tonic::transport::{Endpoint, Uri};

use crate::harness::{TestServer, soon};

#[tokio::test(start_paused = true)]
async fn members_report_the_user_agent_of_watches() {
    let member = TestServer::start().await;
    let named = member.builder().name("billing/1.4").build().unwrap();
    let mut watches = Vec::new();
    for client in [named, member.client()] {
        watches.push(soon(client.watch(KeyRange::key("k"))).await.unwrap());
    }

    let network = member.other_network();
    let connector = tower::service_fn(move |_: Uri| {
        let dialled = network.dial();
        async { dialled.map(TokioIo::new) }
    });
    let channel = Endpoint::from_static("http://member")
        .connect_with_connector(connector)
        .await
        .unwrap();
    let response = IntrospectionClient::new(channel)
        .watchers(WatchersRequest::default())
        .await
        .unwrap()
        .into_inner();

    let mut agents: Vec<_> = response
        .streams
        .iter()
        .map(|stream| stream.user_agent.as_str())
        .collect();
    agents.sort_unstable();
    let client = concat!("stentor-client/", env!("CARGO_PKG_VERSION"));
    assert!(
        agents[0].starts_with(&format!("billing/1.4 {client} ")),
        "{agents:?}"
    );
    assert!(agents[1].starts_with(client), "{agents:?}");
}
