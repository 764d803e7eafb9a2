//! Commands that continue when a member fails.

use std::time::Instant;

use stentor_harness::cluster::Cluster as _;
use stentor_harness::network::{Mode, Proxy};
use stentor_harness::process::{Processes, Running, Server, TIMEOUT};
use stentor_harness::programs;

use crate::harness::{Tool, stentor};
use crate::steps::granted;

fn grant(server: &Server, ttl: &str) -> String {
    granted(&Tool::ours().ok(&server.address(), &["lease", "grant", ttl])).unwrap()
}

fn renewed(renewing: &mut Running) {
    renewing.find_line("renewal", |line| {
        line.contains(" keepalived with TTL(").then_some(())
    });
}

/// Stops the first member after it has renewed a lease. The next renewal must come from the other member, long before
/// the lease expires.
fn check_lease_survives(failure: Mode) {
    let server = stentor(&[]);
    let first = Proxy::start(&server.address()).unwrap();
    let endpoints = format!("{},{}", first.endpoint(), server.address());
    let args = [
        "lease",
        "keep-alive",
        &grant(&server, "30"),
        "--command-timeout=5s",
    ];
    let mut renewing = Tool::ours().start(&endpoints, &args);
    renewed(&mut renewing);
    first.set(failure);
    renewed(&mut renewing);
}

#[test]
fn a_lease_survives_the_member_that_renewed_it() {
    check_lease_survives(Mode::Down);
}

#[test]
fn a_lease_survives_when_the_renewing_member_stops_responding() {
    check_lease_survives(Mode::Held);
}

#[test]
fn an_expired_lease_ends_keep_alive() {
    let mut server = stentor(&[]);
    let lease = grant(&server, "5");
    let mut renewing = Tool::ours().start(&server.address(), &["lease", "keep-alive", &lease]);
    renewed(&mut renewing);
    server.kill();
    let run = renewing.end();
    assert_eq!(run.code, 0, "{run:?}");
    assert!(
        run.out
            .ends_with(&format!("lease {lease} expired or revoked.\n")),
        "{run:?}"
    );
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
fn a_watch_moves_away_from_a_member_without_a_leader() {
    let cluster = Processes::new(programs::stentor(), 3, &[])
        .unwrap()
        .with_network()
        .unwrap()
        .start()
        .unwrap();
    let members = &cluster.servers;

    cluster.network().set_reachable(0, &[1, 2], false);
    let deadline = Instant::now() + TIMEOUT;
    let status = ["endpoint", "status", "-w", "fields"];
    while !Tool::ours()
        .ok(&members[0].address(), &status)
        .contains("\"Leader\" : 0\n")
    {
        assert!(Instant::now() < deadline, "the member still has a leader");
    }

    let endpoints = format!("{},{}", members[0].address(), members[1].address());
    let mut watching = Tool::ours().start(&endpoints, &["watch", "w", "--rev=1"]);

    // The other members may still be electing a leader.
    let put = ["put", "w", "1"];
    while Tool::ours().start(&members[1].address(), &put).end().code != 0 {
        assert!(
            Instant::now() < deadline,
            "the other members accept no write"
        );
    }
    watching.until("w\n1\n");
}
