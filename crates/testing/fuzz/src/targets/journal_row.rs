//! What a member reads from the database of its journal.

use std::time::Duration;

use bytes::Bytes;
use stentor_journal::{
    Disagreements, Head, Heartbeat, JournalPlace, Label, Protocol, ProtocolOptions, Response, Row,
    RowBatch, RowCursor,
};

use crate::{Outcome, Target};

/// Input: a row without its CRC, so that the decoder behind that is reached. It also serves as a status, as a
/// label and as disagreements.
pub const JOURNAL_ROW: Target = Target {
    name: "journal_row",
    decode,
    samples,
    refuses: true,
    cost: 1,
};

const LABEL: Label = Label {
    cluster_id: 1,
    generation: 1,
    is_restored: false,
    reopening: 0,
};

fn decode(bytes: &[u8]) -> Outcome {
    let _ = Label::from_bytes(bytes);
    let _ = Disagreements::from_bytes(bytes);

    let data = [bytes, &crc32c::crc32c(bytes).to_be_bytes()].concat();
    let Some(batch) = RowBatch::from_data(data.into()) else {
        return Outcome::Refused;
    };

    let place = JournalPlace::default().next(batch.digest);
    let response = Response {
        head: Head {
            label: LABEL.to_bytes(),
            end: place,
            ..Head::default()
        },
        rows: vec![Row {
            place,
            data: batch.data,
        }],
        heartbeats: vec![Heartbeat {
            member: 2,
            status: Bytes::copy_from_slice(bytes),
        }],
        ..Response::default()
    };

    let time = Duration::from_secs(1);
    let options = ProtocolOptions {
        member: 1,
        election_timeout: time,
        heartbeat_interval: time,
        is_bookkeeping: |_| false,
    };
    let mut protocol = Protocol::new(options, LABEL, RowCursor::default());
    assert!(protocol.begin(time, Bytes::new()).is_ok());
    let Ok(ready) = protocol.finish(time, response) else {
        return Outcome::Refused;
    };

    assert!(
        ready.rows.len() == 1 && protocol.cursor().term <= 2 && protocol.peers().contains_key(&2)
    );
    Outcome::Accepted
}

fn samples() -> Vec<Vec<u8>> {
    let data = RowBatch::of_entry(2, "entry".into()).data;
    vec![data[..data.len() - 4].to_vec()]
}
