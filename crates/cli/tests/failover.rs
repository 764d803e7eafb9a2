//! Commands that continue when a member fails.

use std::time::Instant;

use crate::harness::{Etcd, FaultyProxy, STEP_TIMEOUT, Tool};
use crate::steps::granted;
use crate::watches::Watching;

fn grant(server: &Etcd, ttl: &str) -> String {
    granted(&Tool::ours().ok(&server.endpoint(), &["lease", "grant", ttl])).unwrap()
}

fn renewed(renewing: &mut Watching) {
    renewing.line("renewal", |line| line.contains(" keepalived with TTL(").then_some(()));
}

/// Stops the first member after it has renewed a lease. The next renewal must come from the other member, long before
/// the lease expires.
fn check_lease_survives(failure: impl Fn(&FaultyProxy)) {
    let Some(server) = Etcd::start_stentor() else { return };
    let first = FaultyProxy::to(&server);
    let endpoints = format!("{},{}", first.endpoint(), server.endpoint());
    let args = ["lease", "keep-alive", &grant(&server, "30"), "--command-timeout=5s"];
    let mut renewing = Watching::start(&Tool::ours(), &endpoints, &args, &[]);
    renewed(&mut renewing);
    failure(&first);
    renewed(&mut renewing);
}

#[test]
fn a_lease_survives_the_member_that_renewed_it() {
    check_lease_survives(FaultyProxy::cut);
}

#[test]
fn a_lease_survives_when_the_renewing_member_stops_answering() {
    check_lease_survives(FaultyProxy::silence);
}

#[test]
fn an_expired_lease_ends_keep_alive() {
    let Some(mut server) = Etcd::start_stentor() else { return };
    let lease = grant(&server, "5");
    let mut renewing = Watching::start(&Tool::ours(), &server.endpoint(), &["lease", "keep-alive", &lease], &[]);
    renewed(&mut renewing);
    server.kill();
    let run = renewing.end();
    assert_eq!(run.code, 0, "{run:?}");
    assert!(run.out.ends_with(&format!("lease {lease} expired or revoked.\n")), "{run:?}");
}

#[test]
fn a_watch_moves_away_from_a_member_without_a_leader() {
    let Some([member, mut other]) = Etcd::start_two_stentors() else { return };
    // This server belongs to another cluster. It only matters that it is contacted.
    let Some(healthy) = Etcd::start_stentor() else { return };
    other.kill();
    // A watch that the member had confirmed would refuse to continue in another cluster.
    let deadline = Instant::now() + STEP_TIMEOUT;
    while !Tool::ours().ok(&member.endpoint(), &["endpoint", "status", "-w", "fields"]).contains("\"Leader\" : 0\n") {
        assert!(Instant::now() < deadline, "the member still has a leader");
    }
    let endpoints = format!("{},{}", member.endpoint(), healthy.endpoint());
    let mut watching = Watching::start(&Tool::ours(), &endpoints, &["watch", "w", "--rev=1"], &[]);
    Tool::ours().ok(&healthy.endpoint(), &["put", "w", "1"]);
    watching.until("w\n1\n");
}
