//! Checks that the members converge after all faults have ended.

use stentor_raft::Membership;

use crate::check::Violation;
use crate::faults::leaders;
use crate::network::Conditions;
use crate::world::World;

/// Number of ticks in which a healthy cluster must converge, plus time for missing entries.
const CONVERGENCE_TICKS: u64 = 300;
/// Number of ticks per missing entry. With the smallest message size, entries are sent one by one.
const TICKS_PER_ENTRY: u64 = 3;
/// Number of ticks between proposals.
const PROPOSAL_INTERVAL: u64 = 25;

/// Ends all faults and waits until all members have applied the same entries, including a new proposal, and all reads
/// were served.
pub(crate) fn converge(world: &mut World) -> Result<(), Violation> {
    heal(world);

    let until = world.now + CONVERGENCE_TICKS + TICKS_PER_ENTRY * max_lag(world);
    let mut proposals = Vec::new();
    loop {
        if world.now >= until {
            return Err(format!("the members don't converge: {}", describe(world)));
        }

        world.tick()?;
        let membership = membership(world);
        for id in membership.voters.iter().chain(&membership.learners) {
            world.join(*id);
        }

        let is_applied = proposals
            .iter()
            .any(|proposal| world.check.is_applied(*proposal));
        if is_applied && !world.reads.has_pending() && have_converged(world, &membership) {
            break;
        }

        if !is_applied
            && world.now.is_multiple_of(PROPOSAL_INTERVAL)
            && let Some(id) = world
                .active()
                .into_iter()
                .rfind(|id| membership.contains(*id))
        {
            proposals.push(world.propose(id, None)?);
        }

        let members = &world.members;
        world.reads.drop_crashed(|id, incarnation| {
            let is_same_run = members
                .get(&id)
                .is_some_and(|member| member.incarnation == incarnation);
            membership.contains(id) && is_same_run
        });
    }

    for id in membership(world).voters {
        let store = &world.members[&id].store;
        world
            .check
            .check_final_state(id, store.applied, store.chain)?;
    }

    let lost = world.lost_proposals();
    world.reached.count_if("proposal lost", lost > 0);
    Ok(())
}

fn heal(world: &mut World) {
    world.network.conditions = Conditions {
        lost: 0,
        repeated: 0,
        delay: 1,
    };
    world.network.blocked.clear();
    world.work_percent = 100;
    world.has_faults = false;
    world.is_attacked = false;
    for member in world.members.values_mut() {
        member.crash_after = None;
        member.disk.clear_faults();
        member.io.speed = 100;
        member.paused_until = 0;
        member.down_until = 0;
    }
}

/// Returns the maximum number of entries that running members are missing.
fn max_lag(world: &World) -> u64 {
    let replicas = || {
        world
            .members
            .values()
            .filter(|member| !member.retired && member.store.applied.index > 0)
    };
    let last = replicas()
        .filter_map(|member| {
            member
                .checked_terms
                .last_key_value()
                .map(|(index, _)| *index)
        })
        .max();
    let applied = replicas()
        .map(|member| member.persisted.applied.index)
        .min();
    last.unwrap_or(0).saturating_sub(applied.unwrap_or(0))
}

/// Returns the newest known membership.
fn membership(world: &World) -> Membership {
    let newest = world
        .members
        .values()
        .max_by_key(|member| member.store.applied);
    newest
        .map(|member| member.store.membership.clone())
        .unwrap_or_default()
}

fn have_converged(world: &World, membership: &Membership) -> bool {
    let mut positions = membership
        .voters
        .iter()
        .chain(&membership.learners)
        .map(|id| {
            let member = world.members.get(id)?;
            let replica = member.replica.as_ref()?;
            let status = replica.status();
            let all_applied =
                replica.committed() == member.store.applied.index && member.queue.is_empty();
            (all_applied && replica.log().last() == member.store.applied).then_some((
                member.store.applied,
                status.term,
                status.leader?,
            ))
        });
    let Some(Some(first)) = positions.next() else {
        return false;
    };
    positions.all(|other| other == Some(first)) && membership.voters.contains(&first.2)
}

fn describe(world: &World) -> String {
    let mut text = format!("leaders {:?}", leaders(world));
    for member in world.members.values() {
        let replica = member.replica.as_ref();
        text += &format!(
            "\n{}: {:?} log {:?} committed {:?} applied {:?} of {:?}, queue {}, retired {}, followers {:?}",
            member.id,
            replica.map(|replica| replica.status()),
            replica.map(|replica| (replica.log().start(), replica.log().last())),
            replica.map(|replica| replica.committed()),
            member.store.applied,
            member.store.membership,
            member.queue.len(),
            member.retired,
            replica.map(|replica| replica.followers()),
        );
    }
    text
}
