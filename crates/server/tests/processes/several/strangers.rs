//! Calls of strangers at the peer port of a single node.

use stentor_harness::process::{Peer, Server, free_url};
use stentor_proto::peerpb::peer_client::PeerClient;
use stentor_proto::peerpb::{MembersRequest, PeerCall, Sender, peer_call};
use tonic::transport::Endpoint;

use crate::harness::put;
use crate::{kv, stentor};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_serves_whatever_strangers_say() {
    let url = free_url();
    let mut single = Server::new(stentor(), &[]).unwrap();
    single.peer = Some(Peer::alone("single", &url));
    single.restart().unwrap();
    kv(&single).await.put(put("k", "v")).await.unwrap();

    // Anybody can learn the ids.
    let mut peer = PeerClient::new(Endpoint::try_from(url).unwrap().connect_lazy());
    let ids = peer.members(MembersRequest {}).await.unwrap().into_inner();
    let sender = Some(Sender {
        cluster_id: ids.cluster_id,
        member_id: 7,
        to: ids.member_id,
        lineage: ids.lineage,
    });
    peer.call(PeerCall {
        witness_term: 0,
        sender,
        request: Some(peer_call::Request::Ask(Default::default())),
    })
    .await
    .unwrap_err();
    kv(&single).await.put(put("k", "v")).await.unwrap();
}
