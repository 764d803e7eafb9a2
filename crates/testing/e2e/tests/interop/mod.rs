//! Compares Stentor with etcd, uses it with etcd's tools, and kills it.

mod bugs;
mod clients;
mod cluster;
mod crash;
mod differential;
mod eetcd;
#[cfg(feature = "etcd-client")]
mod etcd_client;
#[cfg(feature = "etcd-client")]
mod etcd_client_auth;
mod etcdctl;
mod kine;
mod log;
mod migration;
mod moving_back;
mod passwords;
mod patroni;
mod postgresql;
mod relay;
mod relay_faults;
mod session;
mod snapshot;
mod stale_backups;
mod tls;
pub(crate) mod tool;
mod watch;
mod wire;

#[cfg(not(feature = "etcd-client"))]
#[test]
fn tests_with_the_crate_etcd_client() {
    stentor_harness::skip("built without the feature etcd-client, which needs protoc");
}
