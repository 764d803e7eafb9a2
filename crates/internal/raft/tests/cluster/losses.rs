//! Members that lose their disks, and rejoin under the same id.

use rand::RngExt;
use stentor_raft::log::LogPosition;

use crate::faults::leaders;
use crate::member::{Member, Store};
use crate::world::World;

/// Limits for the losses of a run, which leave a majority intact.
#[derive(Debug)]
pub(crate) struct Losses {
    /// Maximum number of members that are being repaired at a time.
    at_once: usize,
    /// Number of removals that may still be proposed.
    removals: u32,
    /// If false, members return at once and empty, which is not safe.
    pub uses_min_vote_positions: bool,
    /// Number of members that were given a minimum vote position.
    pub rejoined: u64,
}

/// A member that has stopped, and waits for its minimum vote position.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Loss {
    /// The leader that was asked, and the minimum vote position that it has proposed.
    asked: Option<(u64, LogPosition)>,
}

impl Losses {
    pub(crate) fn draw(world: &mut World, uses_min_vote_positions: bool) -> Losses {
        let (at_once, removals) = match world.members.len() {
            5 if world.chance(500) => (2, 0),
            5 => (1, 1),
            voters => (voters / 3, 0),
        };
        Losses {
            at_once,
            removals,
            uses_min_vote_positions,
            rejoined: 0,
        }
    }

    /// Returns whether another removal may be proposed, and counts it.
    pub(crate) fn take_removal(&mut self) -> bool {
        self.removals
            .checked_sub(1)
            .map(|left| self.removals = left)
            .is_some()
    }
}

/// Sometimes makes a member lose its disk, even if it is still being repaired.
pub(crate) fn inject(world: &mut World, id: u64) {
    let Some(Losses {
        at_once,
        uses_min_vote_positions,
        ..
    }) = world.losses
    else {
        return;
    };
    let others = world
        .members
        .values()
        .filter(|other| other.id != id && !other.is_intact())
        .count();
    if others >= at_once || !world.chance(40) {
        return;
    }
    world.crash(id, true);
    world.member(id).loss = Some(Loss::default());
    if !uses_min_vote_positions {
        empty(world, id, LogPosition::default());
    }
}

/// Lets the members without a disk ask for their minimum vote positions. Requests and responses may be lost.
pub(crate) fn repair(world: &mut World) {
    let lost: Vec<_> = world
        .members
        .values()
        .filter_map(|member| Some((member.id, member.loss?)))
        .collect();
    for (id, Loss { asked }) in lost {
        if let Some((leader, position)) = asked {
            if world
                .member(leader)
                .replica
                .as_ref()
                .is_some_and(|replica| has_committed(replica, position))
            {
                empty(world, id, position);
                continue;
            }
            if !world.chance(100) {
                continue;
            }
        }
        let leaders = leaders(world);
        let asked = world.pick(&leaders).and_then(|leader| {
            let member = world.member(leader);
            member.dirty = true;
            Some((
                leader,
                member
                    .replica
                    .as_mut()?
                    .propose_min_vote_position(id)
                    .ok()?,
            ))
        });
        world.member(id).loss = Some(Loss { asked });
    }
}

/// A member that has restarted meanwhile has forgotten the request.
fn has_committed(replica: &stentor_raft::Replica, position: LogPosition) -> bool {
    replica.status().leader == Some(replica.id()) && replica.has_committed(position)
}

fn empty(world: &mut World, id: u64, position: LogPosition) {
    let mut member = Member::new(id, Store::default(), world.limits, &mut world.random);
    (member.min_vote_position, member.is_below_min_vote_position) = (position, true);
    member.incarnation = world.member(id).incarnation;
    member.down_until = world.now + world.random.random_range(0..5);
    world.members.insert(id, member);
    if let Some(losses) = &mut world.losses {
        losses.rejoined += 1;
    }
}
