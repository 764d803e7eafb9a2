//! Simulates whole clusters message by message, with unreliable networks, crashes, failing and lost disks, snapshots
//! and membership changes. Checks invariants continuously and at the end.
//!
//! Runs depend only on their seed. `STENTOR_CLUSTER_SEEDS` sets the number of seeds, `STENTOR_SEED` the first one.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod attack;
mod check;
mod convergence;
mod faults;
mod forge;
mod io;
mod losses;
mod member;
mod network;
mod reached;
mod reads;
mod rejected;
mod witnesses;
mod world;

use rand::RngExt;
use stentor_harness::settings;

use check::Violation;
use faults::Rates;
use losses::Losses;
use reached::{Attacks, Reached};
use stentor_raft::InvalidMessage;
use world::World;

/// Minimum number of seeds that must reach every situation.
const MIN_SEEDS: u64 = 100;

/// Prints how to repeat a run if it fails or panics.
struct Replay(u64);

impl Drop for Replay {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let seed = self.0;
            eprintln!(
                "replay with STENTOR_CLUSTER_SEEDS=1 STENTOR_SEED={seed} cargo test -p stentor-raft --test cluster"
            );
        }
    }
}

#[test]
fn clusters_keep_their_invariants() {
    let seeds = settings::count("STENTOR_CLUSTER_SEEDS", 100);
    let first = settings::seed(1);
    let mut all = Reached::default();
    let mut longest = 0;
    for seed in first..first + seeds {
        let _replay = Replay(seed);
        let world = run(seed);
        all.add(&world.reached);
        longest = longest.max(world.now);
    }
    println!("{seeds} seeds of at most {longest} ticks reached {all:#?}");
    let missed = all.missed();
    assert!(
        seeds < MIN_SEEDS || missed.is_empty(),
        "never reached: {missed:?}"
    );
}

fn with_losses(seed: u64, uses_min_vote_positions: bool) -> World {
    let mut world = World::new(seed);
    world.losses = Some(Losses::draw(&mut world, uses_min_vote_positions));
    world
}

#[test]
fn members_that_lose_their_disks_rejoin_safely() {
    let seeds = settings::count("STENTOR_CLUSTER_SEEDS", settings::quick_or_ci(25, 100));
    let first = settings::seed(1);
    let mut rejoined = 0;
    for seed in first..first + seeds {
        let _replay = Replay(seed);
        let mut world = with_losses(seed, true);
        simulate(&mut world)
            .unwrap_or_else(|violation| panic!("seed {seed}, tick {}: {violation}", world.now));
        rejoined += world.losses.map_or(0, |losses| losses.rejoined);
    }
    println!("{rejoined} members rejoined in {seeds} seeds");
    assert!(
        seeds < 25 || rejoined >= seeds,
        "only {rejoined} members rejoined"
    );
}

#[test]
fn without_min_vote_positions_a_lost_disk_loses_committed_entries() {
    let mut violations =
        (1..=MIN_SEEDS).filter_map(|seed| simulate(&mut with_losses(seed, false)).err());
    assert!(violations.any(|violation| violation.contains("without the committed entry")));
}

/// Every reason for rejecting a message.
const REASONS: [InvalidMessage; 12] = [
    InvalidMessage::Kind,
    InvalidMessage::Address,
    InvalidMessage::Fields,
    InvalidMessage::Term,
    InvalidMessage::Position,
    InvalidMessage::Entries,
    InvalidMessage::Commit,
    InvalidMessage::Conflict,
    InvalidMessage::Acknowledgement,
    InvalidMessage::NotLeader,
    InvalidMessage::NotAsked,
    InvalidMessage::Snapshot,
];

#[test]
fn forged_messages_make_no_member_panic_or_fail_to_start() {
    let mut attacks = Attacks::default();
    for seed in 1..=settings::count("STENTOR_ATTACK_SEEDS", settings::quick_or_ci(50, 200)) {
        let _replay = Replay(seed);
        attack::run(seed, &mut attacks);
    }
    println!("{attacks:#?}");
    attacks.assert_reached(&REASONS);
}

#[test]
fn invariants_hold_and_clusters_recover_despite_forged_messages() {
    let mut attacks = Attacks::default();
    for seed in 1..=settings::count("STENTOR_ATTACK_SEEDS", 50) {
        let _replay = Replay(seed);
        let mut world = World::new(seed);
        world.is_attacked = true;
        simulate(&mut world)
            .unwrap_or_else(|violation| panic!("seed {seed}, tick {}: {violation}", world.now));
        attacks.add(&world.attacks);
    }
    println!("{attacks:#?}");
    attacks.assert_reached(&[
        InvalidMessage::Term,
        InvalidMessage::Commit,
        InvalidMessage::Entries,
    ]);
}

#[test]
fn runs_depend_only_on_their_seed() {
    for seed in 1..=6 {
        let _replay = Replay(seed);
        let (one, other) = (run(seed), run(seed));
        assert_eq!(
            (one.trace, one.now, one.network.sent()),
            (other.trace, other.now, other.network.sent())
        );
    }
}

fn run(seed: u64) -> World {
    let mut world = World::new(seed);
    if let Err(violation) = simulate(&mut world) {
        panic!("seed {seed}, tick {}: {violation}", world.now);
    }
    world
}

fn simulate(world: &mut World) -> Result<(), Violation> {
    for _ in 0..world.random.random_range(2..8) {
        let rates = Rates::draw(world);
        for _ in 0..world.random.random_range(20..80) {
            faults::inject(world, &rates)?;
            world.tick()?;
        }
    }
    convergence::converge(world)
}
