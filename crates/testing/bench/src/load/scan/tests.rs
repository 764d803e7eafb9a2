use prost::Message;
use stentor_proto::etcdserverpb::response_op::Response::ResponseRange;
use stentor_proto::etcdserverpb::{
    RangeResponse, ResponseHeader, ResponseOp, TxnResponse, WatchResponse,
};
use stentor_proto::mvccpb::{self, KeyValue};

use super::*;
use crate::load::connection::framed;

fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        cluster_id: u64::MAX,
        member_id: 5,
        revision,
        raft_term: 2,
        epoch: 0,
    })
}

fn pair(mod_revision: i64) -> KeyValue {
    let value = [&900_u64.to_le_bytes()[..], &[b'x'; 130]].concat().into();
    KeyValue {
        key: "key".into(),
        create_revision: 3,
        mod_revision,
        version: 9,
        value,
        lease: 77,
    }
}

fn with_events() -> WatchResponse {
    let put = mvccpb::Event {
        r#type: 0,
        kv: Some(pair(8)),
        prev_kv: Some(pair(4)),
    };
    let delete = mvccpb::Event {
        r#type: 1,
        kv: Some(KeyValue {
            value: "".into(),
            ..pair(9)
        }),
        prev_kv: None,
    };
    WatchResponse {
        header: header(10),
        watch_id: 300,
        events: vec![put, delete],
        ..Default::default()
    }
}

fn events(message: &[u8]) -> Result<Vec<ScannedEvent>> {
    let mut response = ScannedResponse::read(message)?;
    std::iter::from_fn(|| response.next_event().transpose()).collect()
}

#[test]
fn finds_messages_in_pieces_of_any_size() {
    let responses = [with_events(), WatchResponse::default(), with_events()];
    let bytes = responses.each_ref().map(framed).concat();
    for size in 1..=bytes.len() {
        let mut frames = Frames::default();
        let mut found = Vec::new();
        for piece in bytes.chunks(size) {
            frames
                .push(piece, |message| {
                    found.push(WatchResponse::decode(message)?);
                    Ok(())
                })
                .unwrap();
        }
        assert_eq!(found, responses, "pieces of {size} bytes");
    }
}

#[test]
fn reads_watch_responses() {
    let put = ScannedEvent {
        deleted: false,
        mod_revision: 8,
        timestamp: 900,
        has_prev: true,
    };
    let delete = ScannedEvent {
        deleted: true,
        mod_revision: 9,
        timestamp: 0,
        has_prev: false,
    };
    assert_eq!(
        events(&with_events().encode_to_vec()).unwrap(),
        [put, delete]
    );

    let message = WatchResponse {
        header: header(7),
        watch_id: -1,
        created: true,
        ..Default::default()
    }
    .encode_to_vec();
    let read = ScannedResponse::read(&message).unwrap();
    assert_eq!((read.revision, read.watch_id), (7, -1));
    assert!(read.created && !read.canceled && !read.has_events());
}

#[test]
fn reads_ranges_and_transactions() {
    let range = RangeResponse {
        header: header(7),
        kvs: vec![pair(6); 3],
        more: true,
        count: 300,
    };
    let expected = UnaryResponse {
        revision: 7,
        pairs: 3,
        count: 300,
        ..UnaryResponse::default()
    };
    assert_eq!(
        UnaryResponse::read(&range.encode_to_vec()).unwrap(),
        expected
    );

    for succeeded in [false, true] {
        let responses = vec![ResponseOp {
            response: Some(ResponseRange(range.clone())),
        }];
        let txn = TxnResponse {
            header: header(1 << 40),
            succeeded,
            responses,
        }
        .encode_to_vec();
        assert_eq!(
            UnaryResponse::read(&txn).unwrap(),
            UnaryResponse {
                revision: 1 << 40,
                succeeded,
                found: 6,
                ..UnaryResponse::default()
            }
        );
    }
}

#[test]
fn invalid_data_returns_an_error_without_panicking() {
    assert!(
        Frames::default()
            .push(&[1, 0, 0, 0, 0], |_| Ok(()))
            .is_err()
    );
    assert!(UnaryResponse::read(&[0xff; 12]).is_err() && UnaryResponse::read(&[0x0b]).is_err());

    let message = with_events().encode_to_vec();
    let detected = (0..message.len())
        .filter(|end| events(&message[..*end]).is_err())
        .count();
    assert_eq!(
        detected,
        message.len() - 4,
        "every cut within one of the four fields"
    );
}
