//! Compares Stentor with etcd, uses it with etcd's tools, and kills it. Tests find the programs they need through
//! environment variables (see `stentor_e2e::peers`), and report when they are skipped.

mod bugs;
mod clients;
mod crash;
mod differential;
#[cfg(feature = "etcd-client")]
mod etcd_client;
#[cfg(feature = "etcd-client")]
mod etcd_client_auth;
mod etcdctl;
mod launch;
mod log;
mod migration;
mod patroni;
mod promotion;
mod relay;
mod relay_faults;
mod session;
mod snapshot;
mod tls;
mod tool;
mod watch;

#[cfg(not(feature = "etcd-client"))]
#[test]
fn tests_with_the_crate_etcd_client() {
    stentor_e2e::peers::skipped("tests with the crate etcd-client: built without the feature of that name");
}
