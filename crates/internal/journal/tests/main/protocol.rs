//! The protocol, step by step on tables in memory.

use std::time::Duration;

use bytes::Bytes;
use stentor_harness::database::Tables;
use stentor_journal::{
    Exchange, JournalFault, JournalSnapshot, Label, Peer, Protocol, ProtocolOptions, Ready,
    Response, RowCursor,
};

const TIMEOUT: Duration = Duration::from_secs(1);
const STEP: Duration = Duration::from_millis(50);
const LABEL: Label = Label {
    cluster_id: 9,
    generation: 5,
    is_restored: false,
    reopening: 0,
};

struct Member {
    protocol: Protocol,
    /// Entries with their terms.
    applied: Vec<(u64, Bytes)>,
    fault: Option<JournalFault>,
}

/// Members whose ids are their numbers, on one database that sends no hints.
struct World {
    tables: Tables,
    server: u64,
    now: Duration,
    members: Vec<Member>,
}

impl World {
    /// Returns a settled cluster that member 0 leads in term 2.
    fn new(members: usize) -> World {
        let mut world = World {
            tables: Tables::default(),
            server: 1,
            now: Duration::ZERO,
            members: Vec::new(),
        };
        world.tables.create(LABEL.to_bytes());
        let all: Vec<_> = (0..members).map(|_| world.add()).collect();
        world.run(&all, TIMEOUT);
        assert!(
            all.iter()
                .all(|member| world.leadership(*member) == (2, Some(0)))
        );
        world
    }

    fn add(&mut self) -> usize {
        self.add_with(LABEL)
    }

    fn add_with(&mut self, label: Label) -> usize {
        let member = self.members.len() as u64;
        let is_bookkeeping = |entry: &Bytes| entry == "bookkeeping";
        let options = ProtocolOptions {
            member,
            election_timeout: TIMEOUT,
            heartbeat_interval: 2 * STEP,
            is_bookkeeping,
        };
        let protocol = Protocol::new(options, label, RowCursor::default());
        self.members.push(Member {
            protocol,
            applied: Vec::new(),
            fault: None,
        });
        self.members.len() - 1
    }

    fn protocol(&mut self, member: usize) -> &mut Protocol {
        &mut self.members[member].protocol
    }

    fn leadership(&self, member: usize) -> (u64, Option<u64>) {
        let protocol = &self.members[member].protocol;
        (protocol.cursor().term, protocol.leader())
    }

    fn applied(&self, member: usize) -> Vec<Bytes> {
        self.members[member]
            .applied
            .iter()
            .map(|(_, entry)| entry.clone())
            .collect()
    }

    fn begin(&mut self, member: usize) -> Exchange {
        let payload = format!("{}", self.now.as_millis());
        self.members[member]
            .protocol
            .begin(self.now, payload.into())
            .unwrap()
    }

    fn finish(&mut self, member: usize, response: Response) -> Ready {
        let member = &mut self.members[member];
        let ready = member
            .protocol
            .finish(self.now, response)
            .unwrap_or_else(|fault| {
                member.fault = Some(fault);
                Ready::default()
            });
        for row in &ready.rows {
            member.applied.extend(
                row.entries
                    .iter()
                    .map(|entry| (row.cursor.term, entry.clone())),
            );
        }
        ready
    }

    fn exchange(&mut self, member: usize) -> Ready {
        let exchange = self.begin(member);
        let response = self.tables.exchange(self.server, exchange).unwrap();
        self.finish(member, response)
    }

    fn write(&mut self, member: usize, entry: &'static str) {
        self.protocol(member).propose(entry.into());
        self.exchange(member);
    }

    /// Begins an exchange that appends an entry, and lets it fail. Returns it.
    fn fail_write(&mut self, member: usize, entry: &'static str) -> Exchange {
        self.protocol(member).propose(entry.into());
        let exchange = self.begin(member);
        self.members[member].protocol.fail(self.now).unwrap();
        exchange
    }

    /// Lets time pass while only these members run, and returns the number of their exchanges.
    fn run(&mut self, members: &[usize], time: Duration) -> usize {
        let until = self.now + time;
        let mut exchanges = 0;
        while self.now < until {
            for &member in members {
                while self.members[member].fault.is_none()
                    && self.members[member].protocol.due_at(false) <= self.now
                {
                    self.exchange(member);
                    exchanges += 1;
                    assert!(exchanges < 10_000, "member {member} never rests");
                }
            }
            self.now += STEP;
        }
        exchanges
    }
}

#[test]
fn each_member_appends_in_one_exchange_and_all_apply_the_same() {
    let mut world = World::new(3);
    for (member, entry) in [(1, "a"), (2, "b"), (0, "c"), (1, "d")] {
        world.write(member, entry);
        assert_eq!(world.applied(member).last().unwrap(), entry);
    }
    world.run(&[0, 1, 2], TIMEOUT);
    (0..3).for_each(|member| assert_eq!(world.applied(member), ["a", "b", "c", "d"]));
}

#[test]
fn an_idle_cluster_adds_no_rows_and_makes_few_exchanges() {
    for (members, expected) in [(&[0][..], 10), (&[0, 1][..], 80)] {
        let mut world = World::new(members.len());
        assert_eq!(world.run(members, 10 * TIMEOUT), expected);
        assert_eq!(
            (world.tables.rows.len(), world.leadership(0)),
            (1, (2, Some(0)))
        );
    }
}

#[test]
fn a_hint_is_followed_once() {
    let mut world = World::new(2);
    world.exchange(1);
    world.protocol(1).hint(99);
    assert_eq!(world.protocol(1).due_at(false), Duration::ZERO);
    world.exchange(1);
    assert!(world.protocol(1).due_at(false) > world.now);
}

#[test]
fn a_batch_with_an_unknown_outcome_is_applied_exactly_once() {
    // The request arrives before the given one of the following exchanges.
    for arrival in 0..5 {
        let mut world = World::new(2);
        let mut late = Some(world.fail_write(1, "a"));
        for number in 0..5 {
            if let Some(late) = late.take_if(|_| number == arrival) {
                assert_eq!(world.tables.exchange(1, late).is_ok(), arrival == 0);
            }
            world.exchange(1);
        }
        assert_eq!(world.applied(1), ["a"], "{arrival}");
    }
}

#[test]
fn a_batch_is_not_repeated_if_the_next_exchange_has_overlooked_it() {
    let mut world = World::new(1);
    let late = world.fail_write(0, "a");
    let next = world.begin(0);
    let stale = world.tables.clone().exchange(1, next.clone()).unwrap();
    world.tables.exchange(1, late).unwrap();
    world.tables.exchange(1, next).unwrap();
    world.finish(0, stale);
    world.run(&[0], TIMEOUT);
    assert_eq!(world.applied(0), ["a"]);
}

#[test]
fn an_abandoned_entry_is_never_appended() {
    let mut world = World::new(2);
    let late = world.fail_write(1, "a");
    world.exchange(1);
    world.exchange(1);
    world.protocol(1).retain(&|_| false);
    world.write(1, "b");
    world.tables.heartbeats.remove(&1);
    assert!(!world.tables.exchange(1, late).unwrap().has_appended);
    world.protocol(1).propose("c".into());
    world.run(&[0, 1], TIMEOUT);
    assert_eq!(world.applied(0), ["b", "c"]);
}

#[test]
fn a_row_after_missed_rows_is_read_later() {
    let mut world = World::new(2);
    world.write(0, "a");
    world.protocol(1).propose("b".into());
    let exchange = Exchange {
        max_rows: 0,
        ..world.begin(1)
    };
    let response = world.tables.exchange(1, exchange).unwrap();
    assert!(world.finish(1, response).rows.is_empty() && !world.protocol(1).is_idle());
    world.run(&[1], STEP);
    assert_eq!(world.applied(1), ["a", "b"]);
}

#[test]
fn a_silent_leader_is_replaced_and_its_entries_get_the_new_term() {
    let mut world = World::new(3);
    world.run(&[1, 2], TIMEOUT * 3 / 4);
    assert_eq!(world.leadership(1), (2, Some(0)));
    world.run(&[1, 2], TIMEOUT);
    assert_eq!(
        [1, 2].map(|member| world.leadership(member)),
        [(3, Some(1)); 2]
    );
    assert!(!world.protocol(1).peers()[&0].is_gone);
    world.run(&[1, 2], 4 * TIMEOUT);
    assert!(world.protocol(1).peers()[&0].is_gone);
    world.write(0, "revoke");
    assert_eq!(
        (world.members[0].applied[0].0, world.leadership(0)),
        (3, (3, Some(1)))
    );
}

#[test]
fn an_outage_ends_the_term_but_makes_nobody_look_dead() {
    let mut world = World::new(2);
    world.now += 60 * TIMEOUT;
    for member in &mut world.members {
        assert!(member.protocol.tick(world.now) && member.protocol.leader().is_none());
    }
    world.exchange(1);
    assert!(world.protocol(1).peers()[&0].is_active);
    world.write(0, "revoke");
    assert_eq!(
        (world.members[0].applied[0].0, world.leadership(0)),
        (3, (3, Some(0)))
    );
}

#[test]
fn a_long_wait_for_verification_ends_the_term() {
    let mut world = World::new(2);
    world.server = 2;
    world.run(&[0], 2 * TIMEOUT);
    assert_eq!(world.leadership(0), (2, None));
    world.run(&[0], 2 * TIMEOUT);
    assert_eq!(world.leadership(0), (3, Some(0)));
}

#[test]
fn a_database_that_refuses_only_appends_is_not_hammered_and_ends_the_term() {
    let mut world = World::new(1);
    let mut appends = 0;
    world.protocol(0).propose("a".into());
    for _ in 0..400 {
        world.now += STEP;
        while world.protocol(0).due_at(false) <= world.now {
            let exchange = world.begin(0);
            if exchange.append.is_some() {
                appends += 1;
                assert!(appends < 50);
                world.members[0].protocol.fail(world.now).unwrap();
            } else {
                let response = world.tables.exchange(1, exchange).unwrap();
                world.finish(0, response);
            }
        }
        assert!(world.protocol(0).is_failing());
    }
    assert_eq!(world.leadership(0), (2, None));
    world.run(&[0], TIMEOUT);
    assert_eq!(world.members[0].applied, [(3, "a".into())]);
    assert!(!world.protocol(0).is_failing());
}

#[test]
fn leadership_is_passed_on_without_a_timeout() {
    let mut world = World::new(3);
    world.protocol(1).transfer_leadership(1);
    world.protocol(0).transfer_leadership(2);
    world.run(&[1, 0, 2], TIMEOUT / 2);
    assert_eq!(world.leadership(1), (3, Some(2)));
    world.protocol(0).decline_leadership();
    world.protocol(2).leave();
    world.run(&[2, 0, 1], TIMEOUT / 2);
    assert!(world.protocol(2).is_idle());
    assert_eq!(world.leadership(1), (5, Some(1)));
}

#[test]
fn a_paused_member_reads_nothing_and_loses_its_leadership() {
    let mut world = World::new(2);
    world.protocol(0).set_paused(true);
    world.write(1, "a");
    world.run(&[0, 1], 2 * TIMEOUT);
    assert_eq!(
        (
            world.applied(0).len(),
            world.leadership(0),
            world.leadership(1)
        ),
        (0, (2, None), (3, Some(1)))
    );
    world.protocol(0).set_paused(false);
    world.run(&[0, 1], STEP);
    assert_eq!(
        (world.applied(0).len(), world.leadership(0)),
        (1, (3, Some(1)))
    );
}

#[test]
fn the_time_of_a_payload_is_bounded() {
    let mut world = World::new(2);
    // The bounds are unknown until several statuses were seen.
    world.run(&[0, 1], TIMEOUT);
    for _ in 0..20 {
        world.run(&[0, 1], STEP);
        let Peer {
            payload, written, ..
        } = world.protocol(0).peers()[&1].clone();
        let (written, at) = (
            written.unwrap(),
            Duration::from_millis(str::from_utf8(&payload).unwrap().parse().unwrap()),
        );
        assert!(
            written.start <= at && at <= written.end && written.end - written.start <= TIMEOUT / 2,
            "{written:?}"
        );
    }
}

#[test]
fn nobody_appends_or_reads_on_a_new_server_before_all_have_verified_it() {
    for (running, wait) in [(&[0, 1][..], TIMEOUT / 2), (&[0][..], 4 * TIMEOUT)] {
        let mut world = World::new(2);
        world.server = 2;
        world.write(0, "a");
        world.run(&[0], TIMEOUT);
        assert_eq!(
            (world.applied(0).len(), world.exchange(0).read_position),
            (0, None)
        );
        world.run(running, wait);
        assert_eq!(world.applied(0), ["a"]);
        assert!(world.exchange(0).read_position.is_some());
    }
}

#[test]
fn members_that_a_restored_backup_does_not_know_are_awaited() {
    let mut world = World::new(1);
    let backup = world.tables.clone();
    let newcomer = world.add();
    world.run(&[0, newcomer], 2 * TIMEOUT);
    world.write(newcomer, "lost");
    (world.tables, world.server) = (backup, 2);
    world.write(0, "a");
    world.run(&[0], TIMEOUT);
    assert!(world.applied(0).is_empty());
    world.exchange(newcomer);
    assert_eq!(
        world.members[newcomer].fault,
        Some(JournalFault::Lost {
            label: LABEL,
            known: 2,
            end: 1
        })
    );
    world.tables.mark_lost(&LABEL.to_bytes());
    world.exchange(0);
    assert_eq!(world.members[0].fault, Some(JournalFault::MarkedLost));
}

#[test]
fn a_member_neither_applies_nor_appends_after_a_loss() {
    for rows in 0..3 {
        let mut world = World::new(2);
        let backup = world.tables.clone();
        world.write(1, "lost");
        world.tables = backup;
        (0..rows).for_each(|_| world.write(0, "other"));
        world.write(1, "more");
        assert_eq!(
            world.members[1].fault,
            Some(JournalFault::Lost {
                label: LABEL,
                known: 2,
                end: 1 + rows
            })
        );
        assert_eq!(
            (world.applied(1).len(), world.tables.rows.len() as u64),
            (1, 1 + rows)
        );
    }
}

#[test]
fn missing_bookkeeping_is_no_loss_but_hides_none() {
    for missing in ["bookkeeping", "lost"] {
        for rows in 0..4 {
            let mut world = World::new(2);
            world.write(1, "kept");
            let backup = world.tables.clone();
            world.write(1, missing);
            world.write(1, "bookkeeping");

            world.tables = backup;
            for _ in 0..rows {
                world.write(0, "other");
            }
            world.write(1, "more");
            world.run(&[1], TIMEOUT);

            let expected = match missing {
                "lost" => JournalFault::Lost {
                    label: LABEL,
                    known: 3,
                    end: 2 + rows,
                },
                _ => JournalFault::Diverged,
            };
            assert_eq!(world.members[1].fault, Some(expected));
            assert_eq!(
                (world.applied(1).len(), world.tables.rows.len() as u64),
                (3, 2 + rows)
            );
        }
    }
}

#[test]
fn missing_bookkeeping_counts_as_a_loss_if_the_proof_is_trimmed() {
    let mut world = World::new(1);
    world.write(0, "kept");
    world.write(0, "bookkeeping");
    world.write(0, "bookkeeping");
    let backup = world.tables.clone();
    world.write(0, "bookkeeping");
    world.tables = backup;
    world.tables.rows.retain(|position, _| *position > 3);
    world.run(&[0], 5 * TIMEOUT);
    assert_eq!(
        world.members[0].fault,
        Some(JournalFault::Lost {
            label: LABEL,
            known: 5,
            end: 4
        })
    );
}

#[test]
fn another_label_stops_a_member() {
    let [earlier, later] = [4, 6].map(|generation| Label {
        generation,
        ..LABEL
    });
    let foreign = Label {
        cluster_id: 1,
        ..LABEL
    };
    for (label, fault) in [
        (Bytes::from_static(b"\xff"), JournalFault::DamagedHead),
        (
            earlier.to_bytes(),
            JournalFault::Lost {
                label: earlier,
                known: 0,
                end: 1,
            },
        ),
        (later.to_bytes(), JournalFault::Replaced(later)),
        (foreign.to_bytes(), JournalFault::Replaced(foreign)),
    ] {
        let mut world = World::new(1);
        world.tables.head.as_mut().unwrap().label = label;
        world.exchange(0);
        assert_eq!(world.members[0].fault, Some(fault));
    }
}

#[test]
fn no_damaged_row_is_applied() {
    let mut world = World::new(1);
    world.write(0, "entry");
    let data = world.tables.rows[&2].data.to_vec();
    for at in 0..data.len() {
        let mut flipped = data.clone();
        flipped[at] ^= 1;
        for damaged in [flipped, data[..at].to_vec()] {
            world.tables.rows.get_mut(&2).unwrap().data = damaged.into();
            let reader = world.add();
            world.run(&[reader], STEP);
            assert_eq!(
                world.members[reader].fault,
                Some(JournalFault::DamagedRow { position: 2 })
            );
            assert!(world.applied(reader).is_empty());
        }
    }
}

#[test]
fn a_member_behind_the_trimmed_rows_continues_after_the_snapshot() {
    let mut world = World::new(2);
    world.write(0, "a");
    world.write(0, "b");
    let cursor = world.protocol(0).cursor();
    world.write(0, "c");
    world.tables.draft = Some(7);
    assert!(world.tables.publish_snapshot(JournalSnapshot {
        id: 7,
        place: cursor.place,
        chunks: 0,
        summary: Bytes::new()
    }));
    world.tables.trim(u64::MAX);
    world.run(&[1], TIMEOUT / 2);
    assert!(world.protocol(1).needs_snapshot() && !world.protocol(1).takes_entries());
    world.protocol(1).skip_to(cursor).unwrap();
    world.run(&[1], STEP);
    assert_eq!(world.applied(1), ["c"]);
    assert_eq!(
        world.members[1].protocol.cursor(),
        world.members[0].protocol.cursor()
    );
}

#[test]
fn a_claim_that_is_lost_before_anyone_has_read_it_is_repeated() {
    let mut world = World::new(2);
    world.protocol(0).transfer_leadership(1);
    let backup = world.tables.clone();
    world.write(1, "a");
    // Only the member with the claim remains, and it hasn't read the row before its own.
    let exchange = Exchange {
        max_rows: 0,
        ..world.begin(0)
    };
    let response = world.tables.exchange(world.server, exchange).unwrap();
    assert!(response.has_appended);
    world.finish(0, response);
    (world.tables, world.server) = (backup, 2);
    world.run(&[0], 10 * TIMEOUT);
    assert!(
        matches!(world.leadership(0), (3.., Some(0))),
        "{:?}",
        world.leadership(0)
    );
}

/// The member has seen the snapshot, and then the database has failed over to a standby that lacks it.
#[test]
fn a_new_member_of_a_restored_cluster_never_starts_without_the_snapshot() {
    let label = Label {
        is_restored: true,
        ..LABEL
    };
    let mut world = World::new(0);
    world.tables = Tables::default();
    world.tables.create(label.to_bytes());

    let new = world.add_with(label);
    world.protocol(new).await_snapshot();
    world.run(&[new], TIMEOUT);
    assert!(world.protocol(new).needs_snapshot() && !world.protocol(new).takes_entries());
    assert!(world.tables.rows.is_empty());
}

#[test]
fn a_new_member_reads_the_rows_if_the_snapshot_is_gone() {
    let mut world = World::new(1);
    world.write(0, "a");
    let new = world.add();
    world.protocol(new).await_snapshot();
    world.run(&[0, new], TIMEOUT);
    assert_eq!(world.applied(new), ["a"]);
}
