//! Relays whose source is migrated. They are whole servers here, since they restart their member.

use std::net::SocketAddr;

use stentor_client::{ErrorKind, KeyRange, Revision, Watch, WatchItem};
use stentor_server::{Server, ServerBuilder};
use stentor_transport::TcpAcceptor;
use tokio::time::timeout;

use crate::harness::{TIMEOUT, TestMember, until};

const NEW_CLUSTER: u64 = 0xc2;

/// Starts a stand-in for etcd at revision 2.
async fn start_etcd() -> (TestMember, SocketAddr) {
    let etcd = TestMember::start_on_tcp(&[]).await;
    etcd.put("a", "1").await;
    let address = etcd.tcp_address();
    (etcd, address)
}

fn relay_of(source: SocketAddr) -> ServerBuilder {
    Server::builder().relay([format!("http://{source}")])
}

async fn start(relay: ServerBuilder) -> Server {
    timeout(TIMEOUT, relay.start()).await.unwrap().unwrap()
}

async fn replace(etcd: TestMember, new: &TestMember) {
    let address = etcd.tcp_address();
    etcd.stop().await;
    new.serve_clients(TcpAcceptor::bind_to(address).unwrap());
}

/// Returns a number that differs for each copy.
fn copy_id(relay: &Server) -> u64 {
    relay.node().unwrap().identity().log_id.unwrap()
}

async fn next_revision(watch: &mut Watch) -> Result<Revision, ErrorKind> {
    match timeout(TIMEOUT, watch.next()).await.unwrap().unwrap() {
        Ok(WatchItem::Events(batch)) => Ok(batch.revision()),
        Ok(other) => panic!("{other:?} was not asked for"),
        Err(error) => Err(error.kind()),
    }
}

#[tokio::test]
async fn a_running_relay_keeps_its_copy_and_its_watchers() {
    let (etcd, address) = start_etcd().await;
    let relay = start(relay_of(address).in_memory()).await;
    let copy = copy_id(&relay);
    let client = relay.client();
    let mut watch = client.watch(KeyRange::all()).await.unwrap();

    let new = etcd.migrated_as(NEW_CLUSTER).await;
    let missed = new.put("b", "1").await;
    replace(etcd, &new).await;

    assert_eq!(next_revision(&mut watch).await.unwrap().get(), missed);
    let written = client.put("c", "1").await.unwrap();
    assert_eq!(next_revision(&mut watch).await, Ok(written));
    assert_eq!(copy_id(&relay), copy);
}

#[tokio::test]
async fn a_stopped_relay_keeps_its_copy() {
    let (etcd, address) = start_etcd().await;
    let directory = tempfile::tempdir().unwrap();
    let on_disk = || relay_of(address).data_dir(directory.path().join("relay"));
    let relay = start(on_disk()).await;
    let copy = copy_id(&relay);
    relay.shutdown().await.unwrap();

    let new = etcd.migrated_as(NEW_CLUSTER).await;
    new.put("b", "1").await;
    replace(etcd, &new).await;

    for _ in 0..2 {
        let relay = start(on_disk()).await;
        assert_eq!(copy_id(&relay), copy);
        assert_eq!(relay.node().unwrap().identity().cluster_id, NEW_CLUSTER);
        assert!(relay.client().get("b").await.unwrap().is_some());
        relay.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn a_relay_that_has_more_than_was_migrated_copies_again() {
    let (etcd, address) = start_etcd().await;
    let new = etcd.migrated_as(NEW_CLUSTER).await;
    etcd.put("too late", "1").await;
    let relay = start(relay_of(address).in_memory()).await;
    let copy = copy_id(&relay);
    let mut watch = relay.client().watch(KeyRange::all()).await.unwrap();

    new.put("b", "1").await;
    new.put("b", "2").await;
    replace(etcd, &new).await;

    assert!(next_revision(&mut watch).await.is_err());
    until(|| {
        relay
            .node()
            .is_some_and(|node| node.identity().cluster_id == NEW_CLUSTER)
    })
    .await;
    assert_ne!(copy_id(&relay), copy);
}
