//! A follower with a write under way.

use super::*;

/// Returns an append of entries after [`START`], each given by its term and size.
pub(super) fn append(
    leader: u64,
    term: u64,
    entries: &[(u64, usize)],
    commit: u64,
) -> ReplicaMessage {
    let mut append = message(MessageType::MsgAppend, leader, 2, term, START.index);
    append.0.log_term = START.term;
    append.0.commit = commit;
    for (index, &(term, bytes)) in (START.index + 1..).zip(entries) {
        append.0.entries.push(Entry {
            term,
            index,
            data: vec![0; bytes].into(),
            ..Entry::default()
        });
    }
    append
}

impl Member {
    pub(super) fn follower() -> Member {
        Member::new(2, START, Membership::of_voters(1..=5))
    }

    /// Processes a message without writing, and returns the kinds of the responses.
    fn receive(&mut self, message: ReplicaMessage) -> Vec<MessageType> {
        self.step(message);
        self.replica.advance(&mut self.outputs).unwrap();
        kinds(std::mem::take(&mut self.outputs.sent))
    }
}

fn kinds(messages: Vec<ReplicaMessage>) -> Vec<MessageType> {
    messages.iter().map(|message| message.0.msg_type).collect()
}

#[test]
fn responses_to_heartbeats_wait_for_the_term_but_not_for_entries() {
    let mut follower = Member::follower();
    let heartbeat = message(MessageType::MsgHeartbeat, 1, 2, 2, 0);
    assert_eq!(follower.receive(heartbeat.clone()), []);
    assert_eq!(
        kinds(follower.take_sent()),
        [MessageType::MsgHeartbeatResponse]
    );

    for _ in 0..3 {
        assert_eq!(follower.receive(append(1, 2, &[(2, 1)], 0)), []);
        assert_eq!(
            follower.receive(heartbeat.clone()),
            [MessageType::MsgHeartbeatResponse]
        );
    }
    assert_eq!(
        kinds(follower.take_sent()),
        [MessageType::MsgAppendResponse]
    );
}

#[test]
fn an_entry_that_was_replaced_and_sent_again_is_applied_after_its_last_write() {
    let mut follower = Member::follower();
    follower.receive(append(1, 2, &[(2, 1)], 0));
    let first = follower.replica.next_write().unwrap();
    follower.receive(append(3, 3, &[(3, 1)], 0));
    follower.receive(append(1, 4, &[(2, 1), (4, 1)], 3));

    let Member { replica, outputs } = &mut follower;
    replica.finish_write(first.run(), outputs).unwrap();
    replica.advance(outputs).unwrap();
    assert!(outputs.committed.is_empty());

    follower.advance();
    assert_eq!(follower.outputs.committed.len(), 2);
}

#[test]
fn a_write_of_several_frames_can_stop_anywhere_and_be_continued() {
    for writes in 0..20 {
        let mut follower = Member::follower();
        follower.step(append(1, 2, &[(2, 1 << 20), (2, 1)], 3));
        let Member { replica, outputs } = &mut follower;
        outputs
            .disk
            .fail_write(writes, std::io::ErrorKind::StorageFull);
        if replica.advance_blocking(outputs).is_ok() {
            continue;
        }

        let log = open(&outputs.disk.copy());
        assert!(log.hard_state().commit <= log.last().index);
        assert!(outputs.sent.is_empty() && outputs.committed.is_empty());

        follower.advance();
        assert_eq!(follower.outputs.committed.len(), 2);
        if log.last().index == 2 {
            return;
        }
    }
    panic!("no write has stopped between the frames");
}
