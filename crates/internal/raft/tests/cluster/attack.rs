//! A cluster that accepts forged messages. Its decisions are not checked, since no protocol can protect it from a lying
//! member. But no message may make a member panic, or prevent it from starting again.

use std::collections::VecDeque;

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use stentor_raft::{InvalidMessage, Membership, MembershipChange, Payload, ReplicaMessage};

use crate::forge::forge;
use crate::member::{Effect, Limits, Member, Outcome, Store};
use crate::reached::Attacks;
use crate::world::{START, wall_ms};

const MEMBERS: u64 = 4;
const TICKS: u64 = 400;

/// Runs a cluster under attack, and counts what became of the forged messages.
pub(crate) fn run(seed: u64, attacks: &mut Attacks) {
    let mut random = SmallRng::seed_from_u64(seed);
    let limits = Limits {
        heartbeat_ticks: 1,
        max_message_bytes: [0, 200, 1 << 20][random.random_range(0..3)],
        max_inflight_messages: [2, 256][random.random_range(0..2)],
        max_inflight_bytes: 400,
        max_uncommitted_bytes: 1 << 20,
        max_committed_bytes: 1 << 20,
    };

    let membership = Membership {
        voters: (1..MEMBERS).collect(),
        learners: [MEMBERS].into(),
    };
    let store = Store {
        applied: START,
        membership,
        ..Store::default()
    };
    let members = (1..=MEMBERS)
        .map(|id| Member::new(id, store.clone(), limits, &mut random))
        .collect();

    let mut cluster = Cluster {
        random,
        members,
        messages: VecDeque::new(),
        now: 0,
    };
    for _ in 0..TICKS {
        cluster.tick(attacks);
    }
}

struct Cluster {
    random: SmallRng,
    members: Vec<Member>,
    messages: VecDeque<ReplicaMessage>,
    now: u64,
}

impl Cluster {
    fn tick(&mut self, attacks: &mut Attacks) {
        self.now += 1;
        for at in 0..self.members.len() {
            self.start_if_down(at);
            let random = &mut self.random;
            let member = &mut self.members[at];
            let Some(replica) = &mut member.replica else {
                continue;
            };
            replica.tick();

            // Ignore errors, since the operations may fail.
            match random.random_range(0..12) {
                0..4 => {
                    let _ =
                        replica.propose(Bytes::new(), vec![1; random.random_range(1..60)].into());
                }
                4 => replica.read_index(self.now),
                5 => replica.transfer_leader(random.random_range(1..MEMBERS)),
                6 => {
                    let change = [
                        MembershipChange::AddVoter(MEMBERS),
                        MembershipChange::AddLearner(MEMBERS),
                    ][random.random_range(0..2)];
                    let _ = replica.propose_change(Bytes::new(), change, Bytes::new());
                }
                7 if member.persisted.applied.index > replica.log().start().index => {
                    replica.purge(member.persisted.applied.index);
                }
                _ => {}
            }

            self.advance(at);
            if self.random.random_ratio(1, 80) {
                let is_power_lost = self.random.random_bool(0.5);
                self.members[at].crash(is_power_lost.then_some(&mut self.random));
            }
        }

        // The responses arrive in the next tick.
        for message in std::mem::take(&mut self.messages) {
            self.deliver(message, attacks);
        }
    }

    fn start_if_down(&mut self, at: usize) {
        if self.members[at].replica.is_none() {
            self.members[at]
                .start(&mut self.random)
                .expect("the member starts from its persisted state");
            self.advance(at);
        }
    }

    fn deliver(&mut self, message: ReplicaMessage, attacks: &mut Attacks) {
        if self.random.random_ratio(1, 4)
            && let Some(forged) = forge(&message, &mut self.random)
        {
            let to = usize::try_from(forged.to()).map_or(0, |id| id.wrapping_sub(1));
            // Occasionally deliver the message to the wrong member.
            let to = if self.random.random_ratio(1, 20) {
                0
            } else {
                to
            };
            attacks.count(self.step(to, forged));
        }
        self.step(message.to() as usize - 1, message);
    }

    fn step(&mut self, at: usize, message: ReplicaMessage) -> Option<Result<(), InvalidMessage>> {
        let store = message.snapshot().map(|(applied, membership)| Store {
            applied,
            membership,
            ..Store::default()
        });
        let member = self.members.get_mut(at)?;
        let result = member.replica.as_mut()?.step(message, wall_ms(self.now));
        if result.is_ok() {
            member.received.extend(store);
            member.dirty = true;
        }
        // Several messages often share a write.
        if self.random.random_bool(0.5) {
            self.advance(at);
        }
        Some(result)
    }

    fn advance(&mut self, at: usize) {
        loop {
            let member = &mut self.members[at];
            let (effects, outcome) = member.advance();
            if let Outcome::Failed(error) = outcome {
                panic!("a message has stopped a member: {error}");
            }

            for effect in effects {
                match effect {
                    Effect::Send(messages) => self.messages.extend(messages),
                    Effect::Commit(entries) => member.queue.extend(entries),
                    Effect::Install(applied, membership) => {
                        member.queue.clear();
                        member.store = Store {
                            applied,
                            membership,
                            ..Store::default()
                        };
                        member.persisted = member.store.clone();
                    }
                    Effect::MayRead(..) | Effect::RoleChanged(_) => {}
                }
            }
            if !member.is_saving() {
                member.received.clear();
            }

            let Some(replica) = &mut member.replica else {
                return;
            };
            let has_applied = !member.queue.is_empty();
            while let Some(entry) = member.queue.pop_front() {
                if let Payload::Change(change, _) = entry.payload
                    && let Ok(membership) = replica.apply_change(change)
                {
                    member.store.membership = membership;
                }
                member.store.applied = entry.position;
                replica.applied(entry.position);
            }

            if self.random.random_ratio(1, 10) {
                member.persisted = member.store.clone();
            }
            if !has_applied {
                return;
            }
            member.dirty = true;
        }
    }
}
