//! Members in this process, with disks in memory, pipes instead of sockets, tokio's clock (which most tests pause),
//! deterministic randomness, and tasks instead of worker threads.
//!
//! Everything here panics if a step fails that the test doesn't expect to.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod cluster;
mod disks;
mod member;
mod stall;

use std::time::Duration;

pub use cluster::TestCluster;
pub use disks::Disks;
use hyper_util::rt::TokioIo;
pub use member::{Setup, TestMember};
pub use stall::Stall;
use stentor_mvcc::engine::{Batch, Durability, Engine, Family};
use stentor_mvcc::{ChangeId, Record};
use stentor_proto::Revision;
use stentor_proto::mvccpb::KeyValue;
use tokio::io::DuplexStream;
use tonic::transport::{Channel, Endpoint};

/// Timeout for steps that take milliseconds in real time, or depend only on timers in paused time.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Waits for a condition, which must be met within [`TIMEOUT`].
#[track_caller]
pub fn until(condition: impl FnMut() -> bool) -> impl Future<Output = ()> {
    until_within(TIMEOUT, condition)
}

/// Waits for a condition, which must be met within `limit`.
#[track_caller]
pub fn until_within(
    limit: Duration,
    mut condition: impl FnMut() -> bool,
) -> impl Future<Output = ()> {
    let caller = std::panic::Location::caller();
    async move {
        let start = tokio::time::Instant::now();
        while !condition() {
            assert!(start.elapsed() < limit, "timed out at {caller}");
            // A pause is necessary, since a paused clock advances only when all tasks are idle. It grows with the wait,
            // because some conditions are expensive.
            tokio::time::sleep((start.elapsed() / 50).max(Duration::from_millis(1))).await;
        }
    }
}

/// Returns a channel that calls `connect` on first use, and whenever it has lost its connection.
pub fn channel(connect: Box<dyn Fn() -> std::io::Result<DuplexStream> + Send>) -> Channel {
    let connector = tower::service_fn(move |_| std::future::ready(connect().map(TokioIo::new)));
    Endpoint::from_static("http://pipe").connect_with_connector_lazy(connector)
}

/// Changes the value that was put at a revision. Returns false if the revision doesn't exist.
pub fn corrupt(engine: &dyn Engine, revision: i64) -> bool {
    let id = ChangeId {
        revision: Revision::new(revision).unwrap(),
        sub: 0,
    };
    let Some(stored) = engine.get(Family::History, &id.to_bytes()).unwrap() else {
        return false;
    };

    let record = Record::decode(id, stored).unwrap();
    let pair = KeyValue {
        value: "corrupt".into(),
        ..record.pair().unwrap()
    };

    let mut batch = Batch::default();
    let other = Record::put(id, record.time_unix_ms, record.previous, &pair);
    batch.put(Family::History, id.to_bytes(), other.encode());
    engine.write(batch, Durability::Synced).unwrap();
    true
}
