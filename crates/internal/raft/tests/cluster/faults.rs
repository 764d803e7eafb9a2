//! Random actions of clients and operators, and random faults.

use std::io::ErrorKind;

use rand::RngExt;
use stentor_raft::{MembershipChange, Role};

use crate::check::Violation;
use crate::losses::{self, Losses};
use crate::world::World;

/// Maximum number of members.
const MAX_MEMBERS: usize = 6;

/// Probability of each action per tick, in thousandths.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rates {
    proposal: u32,
    read: u32,
    change: u32,
    transfer: u32,
    block: u32,
    heal: u32,
    pause: u32,
    crash: u32,
    crash_during_advance: u32,
    disk: u32,
}

impl Rates {
    pub(crate) fn draw(world: &mut World) -> Rates {
        let mut one_of = |from: [u32; 3]| from[world.random.random_range(0..3)];
        Rates {
            proposal: one_of([200, 500, 900]),
            read: one_of([50, 200, 400]),
            change: one_of([10, 50, 120]),
            transfer: one_of([0, 10, 40]),
            block: one_of([0, 20, 60]),
            heal: one_of([20, 50, 200]),
            pause: one_of([0, 5, 20]),
            crash: one_of([0, 10, 30]),
            crash_during_advance: one_of([0, 20, 60]),
            disk: one_of([0, 10, 30]),
        }
    }
}

/// Performs the actions of a tick.
pub(crate) fn inject(world: &mut World, rates: &Rates) -> Result<(), Violation> {
    let active = world.active();
    let Some(id) = world.pick(&active) else {
        return Ok(());
    };
    while world.chance(rates.proposal) {
        let at = world.pick(&active).unwrap_or(id);
        world.propose(at, None)?;
    }
    if world.chance(rates.read) {
        world.read(id)?;
    }
    if world.chance(rates.change) {
        change(world, id)?;
    }
    if world.chance(rates.transfer) {
        transfer(world, id)?;
    }
    if world.chance(rates.block) {
        block(world, id);
    }
    if world.chance(rates.heal) {
        world.network.blocked.clear();
    }
    inject_member_fault(world, rates, id)
}

fn inject_member_fault(world: &mut World, rates: &Rates, id: u64) -> Result<(), Violation> {
    // Prefer leaders, because their failure has the most effects.
    let leaders = leaders(world);
    let id = if world.chance(400) {
        world.pick(&leaders).unwrap_or(id)
    } else {
        id
    };

    if world.chance(rates.pause) {
        let until = world.now + world.random.random_range(5..40);
        world.member(id).paused_until = until;
        world.reached.count("pause");
    }
    if world.chance(rates.pause) {
        world.member(id).io.speed = 0;
    } else if world.members[&id].io.speed == 0 && world.chance(100) {
        world.member(id).io.speed = 60;
    }

    if world.chance(rates.crash) {
        let power = world.chance(600);
        world.crash(id, power);
    }
    if world.chance(rates.crash_during_advance) {
        let after = world.random.random_range(0..14);
        world.member(id).crash_after = Some(after);
    }

    if world.chance(rates.disk) {
        inject_disk_fault(world, id);
    }
    losses::inject(world, id);
    world.advance(id)
}

/// Makes one of the member's next writes or syncs fail. A full disk stays full for some attempts.
fn inject_disk_fault(world: &mut World, id: u64) {
    let after = world.random.random_range(0..4);
    let attempts = world.random.random_range(0..20);

    let disk = &world.members[&id].disk;
    match world.random.random_range(0..3) {
        0 => disk.fail_write(after, ErrorKind::Other),
        1 => {
            disk.fail_write(after, ErrorKind::StorageFull);
            for _ in 0..attempts {
                disk.fail_write(0, ErrorKind::StorageFull);
            }
        }
        _ => disk.fail_sync(after, ErrorKind::Other),
    }
}

pub(crate) fn leaders(world: &World) -> Vec<u64> {
    let leads = |id: &u64| {
        let replica = world
            .members
            .get(id)
            .and_then(|member| member.replica.as_ref());
        replica.is_some_and(|replica| replica.status().role == Role::Leader)
    };
    world.active().into_iter().filter(leads).collect()
}

/// Proposes a membership change that is valid for this member, or was recently.
fn change(world: &mut World, id: u64) -> Result<(), Violation> {
    let membership = world.members[&id].store.membership.clone();
    let all: Vec<u64> = membership
        .voters
        .iter()
        .chain(&membership.learners)
        .copied()
        .collect();
    let learners: Vec<u64> = membership.learners.iter().copied().collect();
    let voters: Vec<u64> = membership.voters.iter().copied().collect();
    let new = world.next_id;
    let room = all.len() < MAX_MEMBERS;

    let leaders = leaders(world);
    let learner = world.pick(&learners);
    let anyone = world.pick(&all);
    let leader = world.pick(&leaders);

    let change = match (world.random.random_range(0..10), learner, anyone) {
        // Removing the last voter must have no effect.
        (2 | 9, _, _) if voters.len() == 1 => MembershipChange::Remove(voters[0]),
        (0..3, _, _) if room => MembershipChange::AddLearner(new),
        (3, _, _) if room && (voters.len() > 1 || world.chance(200)) => {
            MembershipChange::AddVoter(new)
        }
        (3..7, Some(learner), _) => MembershipChange::AddVoter(learner),
        (7, _, _) if leader.is_some_and(|leader| voters.contains(&leader)) && voters.len() > 1 => {
            MembershipChange::Remove(leader.unwrap_or(id))
        }
        (8, _, Some(one)) if voters.len() > 2 || world.chance(200) => MembershipChange::Remove(one),
        _ => return Ok(()),
    };

    if matches!(change, MembershipChange::Remove(_)) && !may_remove(world) {
        return Ok(());
    }

    if change.id() == new {
        world.next_id += 1;
        world.join(new);
    }
    world.propose(id, Some(change))?;

    if world.chance(200) && voters.len() > 2 && may_remove(world) {
        world.reached.count("two changes proposed at once");
        world.propose(id, Some(MembershipChange::Remove(voters[0])))?;
    }
    Ok(())
}

fn may_remove(world: &mut World) -> bool {
    world.losses.as_mut().is_none_or(Losses::take_removal)
}

fn transfer(world: &mut World, id: u64) -> Result<(), Violation> {
    let voters: Vec<u64> = world.members[&id]
        .store
        .membership
        .voters
        .iter()
        .copied()
        .collect();
    let (Some(to), member) = (world.pick(&voters), world.member(id)) else {
        return Ok(());
    };
    if let Some(replica) = &mut member.replica {
        replica.transfer_leader(to);
        member.dirty = true;
        world.reached.count("transfer");
    }
    world.advance(id)
}

fn block(world: &mut World, id: u64) {
    let ids: Vec<u64> = world.members.keys().copied().collect();
    let leaders = leaders(world);
    let id = if world.chance(500) {
        world.pick(&leaders).unwrap_or(id)
    } else {
        id
    };
    let kind = world.random.random_range(0..3);
    let side: Vec<bool> = ids.iter().map(|_| world.chance(500)).collect();
    for (from, from_side) in ids.iter().zip(&side) {
        for (to, to_side) in ids.iter().zip(&side) {
            let blocks = match kind {
                0 => from_side != to_side,
                1 => *to == id,
                _ => *from == id,
            };
            if blocks && from != to {
                world.network.blocked.insert((*from, *to));
            }
        }
    }
    world
        .reached
        .count(["split", "member receives nothing", "member sends nothing"][kind]);
}
