//! Counts the work of a stream whose many watchers have each missed a change that is no longer in memory.

use std::sync::Arc;

use prost::Message as _;
use stentor_mvcc::Store;
use stentor_mvcc::engine::memory::Disk;
use stentor_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use stentor_watch::engine::{FillOutcome, Hub, HubOptions, Outbox, StreamOptions, WatchStream};

use crate::model::{Write, txn_of};
use crate::requests::{from, key};
use crate::run::open;

const WATCHERS: usize = 10_000;

/// Takes responses until they fill a frame, as the server does.
#[derive(Default)]
struct Frames {
    responses: Vec<Vec<u8>>,
    bytes_in_frame: usize,
}

impl Outbox for Frames {
    fn room(&self) -> usize {
        if self.bytes_in_frame < 16 << 10 {
            usize::MAX
        } else {
            0
        }
    }

    fn begin(&mut self, _: usize) {
        self.responses.push(Vec::new());
    }

    fn put(&mut self, bytes: &[u8]) {
        self.bytes_in_frame += bytes.len();
        self.responses.last_mut().unwrap().extend(bytes);
    }
}

fn name(n: usize) -> String {
    format!("k{n:04}")
}

/// Puts all keys, a hundred in each revision. Each value is its key with a suffix.
fn put_all(store: &Store, suffix: &str) {
    let puts: Vec<_> = (0..WATCHERS)
        .map(|n| Write::Put(name(n), name(n) + suffix))
        .collect();
    for revision in puts.chunks(100) {
        store.txn(txn_of(revision)).unwrap();
    }
}

/// Returns a store with all keys, and a stream of a hub that has little memory.
fn start() -> (Arc<Store>, WatchStream) {
    let store = open(&Disk::new());
    put_all(&store, " before");
    let options = HubOptions {
        recent_bytes: 0,
        cache_bytes: 200_000,
        chunk_bytes: 10_000,
        ..HubOptions::default()
    };
    let stream = WatchStream::open(&Hub::new(&store, options), StreamOptions::default());
    (store, stream)
}

/// Watches each key with its previous pair, in another order than that of the writes.
fn watch_all(stream: &mut WatchStream, start_revision: i64) {
    for n in 0..WATCHERS {
        stream.create(WatchCreateRequest {
            prev_kv: true,
            ..from(start_revision, key(&name(n * 7 % WATCHERS)))
        });
    }
}

/// Checks that each watcher gets its own event, and that this takes far fewer frames, yields and reads on other
/// threads than there are watchers.
fn assert_catches_up_in_few_steps(stream: &mut WatchStream) {
    let mut frames = Frames::default();
    let mut steps = 0;
    loop {
        match stream.fill(&mut frames) {
            FillOutcome::Full | FillOutcome::More => {
                steps += 1;
                frames.bytes_in_frame = 0;
            }
            // The server sends what it has before it moves a read to another thread.
            FillOutcome::Read(read) if !read.is_quick() && frames.bytes_in_frame > 0 => {
                steps += 1;
                frames.bytes_in_frame = 0;
                stream.forget_read();
            }
            FillOutcome::Read(read) => {
                steps += usize::from(!read.is_quick());
                stream.read_done(read.run());
            }
            FillOutcome::Idle => break,
            FillOutcome::Broken(error) => panic!("{error}"),
        }
    }
    assert!(steps < WATCHERS / 15, "{steps} steps");

    let responses = frames.responses.iter();
    let mut notified = Vec::new();
    for response in responses.map(|bytes| WatchResponse::decode(&bytes[..]).unwrap()) {
        for event in response.events {
            let watched = name(response.watch_id as usize * 7 % WATCHERS);
            assert_eq!(event.kv.unwrap().key, watched);
            assert_eq!(event.prev_kv.unwrap().value, watched + " before");
            notified.push(response.watch_id);
        }
    }
    notified.sort_unstable();
    assert_eq!(notified, Vec::from_iter(0..WATCHERS as i64));
}

#[test]
fn watchers_that_resume_together_share_their_reads() {
    let (store, mut stream) = start();
    let first_missed = store.view().revision().next();
    put_all(&store, " after");

    watch_all(&mut stream, first_missed.get());
    assert_catches_up_in_few_steps(&mut stream);
}

#[test]
fn watchers_of_a_stalled_client_skip_the_changes_of_the_others() {
    let (store, mut stream) = start();
    watch_all(&mut stream, 0);

    put_all(&store, " after");
    assert_catches_up_in_few_steps(&mut stream);
}

#[test]
fn watchers_share_their_reads_of_a_large_delete() {
    let (store, mut stream) = start();
    watch_all(&mut stream, 0);

    for writes in [
        Write::Delete("k".into(), "l".into()),
        Write::Put("other".into(), "v".into()),
    ] {
        store.txn(txn_of(&[writes])).unwrap();
    }
    assert_catches_up_in_few_steps(&mut stream);
}

/// The server asks for the cursor many times a second.
#[test]
fn the_cursor_of_a_stream_comes_from_the_watchers_that_have_waited_longest() {
    let (store, mut stream) = start();
    watch_all(&mut stream, 0);
    let first_missed = store.view().revision().next();
    put_all(&store, " after");
    while !stream.has_unsynced() {
        stream.next_response().unwrap();
    }

    // A visit of this watcher would show that it replays history.
    stream.create(from(1, key("last")));
    assert_eq!(stream.live_cursor(), Some(first_missed));
}
