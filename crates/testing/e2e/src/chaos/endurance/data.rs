//! The bulk of the store, and the client that keeps overwriting and reading it.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use stentor_checks::history::{ClientRequest, Pairs};
use stentor_checks::keys::Keys;
use stentor_checks::perform::{pairs, perform};
use stentor_checks::random::Random;
use stentor_proto::etcdserverpb::RangeRequest;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::samples::{BulkCall, Samples};
use super::tombstones;
use crate::chaos::digest;
use crate::chaos::load::{RESPONSE_TIMEOUT, Shared};
use crate::client::Client;

/// Values have between a quarter and seven quarters of this size.
const MEAN_VALUE_BYTES: u64 = 4_000;
/// Two of three calls write, so 1.5 MB of values per second are written: a gigabyte in about ten minutes.
const CALL_INTERVAL: Duration = Duration::from_micros(13_333);
const KEYS_PER_CALL: u64 = 8;
/// Keys per call when the store is filled, or read as a whole.
const BATCH_KEYS: u64 = 128;
/// Prefix of keys whose names never return, like those of Kubernetes' events.
const SHORT_LIVED: &str = "event/";
const SHORT_LIVED_PER_WRITE: u64 = 4;
/// One of so many writes deletes the short-lived keys that begin with some hexadecimal digit.
const WRITES_PER_DELETION: u64 = 20;
/// Number of keys with large values that programs follow.
const FOLLOWED_KEYS: u64 = 200;

/// Content of the values.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(super) enum ValueContent {
    /// Random bytes
    Incompressible,
    /// Random bytes, repeated four times
    Compressible,
}

/// Numbered keys with large values, outside the keys of chaos' workload.
pub(super) struct Data {
    pub(super) keys: u64,
    values: ValueContent,
    /// The source of all values. It is far larger than the blocks that are compressed.
    noise: Vec<u8>,
    /// The end of each short-lived key. It is so long that a run of any duration passes the bound on tombstones.
    key_padding: String,
}

impl Data {
    pub(super) fn new(megabytes: u64, values: ValueContent, duration: Duration) -> Data {
        let mut random = Random::new(0);
        let noise = (0..1 << 20)
            .flat_map(|_| random.next().to_le_bytes())
            .collect();

        let writes = duration.div_duration_f64(CALL_INTERVAL) as u64 * 2 / 3;
        let puts = writes - writes / WRITES_PER_DELETION;
        let key_bytes = tombstones::PLANNED_BYTES / (puts * SHORT_LIVED_PER_WRITE);
        Data {
            keys: megabytes * 1_000_000 / MEAN_VALUE_BYTES,
            values,
            noise,
            key_padding: "-".repeat(key_bytes as usize),
        }
    }

    /// Returns so many consecutive keys, at a random place.
    pub(super) fn range(&self, keys: u64, random: &mut Random) -> Keys {
        let first = random.below(self.keys - keys);
        Keys::Interval(key(first), key(first + keys))
    }

    /// Returns a range with the last keys that have large values, and with a sixteenth of the short-lived keys.
    pub(super) fn followed_keys(&self) -> Range<String> {
        key(self.keys - FOLLOWED_KEYS)..format!("{SHORT_LIVED}1")
    }

    fn value(&self, beginning: &[u8], random: &mut Random) -> Bytes {
        let repeats = match self.values {
            ValueContent::Incompressible => 1,
            ValueContent::Compressible => 4,
        };
        let bytes =
            random.between(MEAN_VALUE_BYTES / 4, MEAN_VALUE_BYTES * 7 / 4) as usize / repeats;
        let first = random.below((self.noise.len() - bytes) as u64) as usize;
        [beginning, &self.noise[first..first + bytes].repeat(repeats)]
            .concat()
            .into()
    }

    /// Creates all keys.
    pub(super) async fn fill(&self, client: &Client) -> Result<()> {
        let mut random = Random::new(0);
        for first in (0..self.keys).step_by(BATCH_KEYS as usize) {
            let numbers = first..self.keys.min(first + BATCH_KEYS);
            let writes = numbers
                .map(|number| (key(number), Some(self.value(&[], &mut random))))
                .collect();
            perform(client.calls(), &ClientRequest::unconditional_txn(writes)).await?;
        }
        Ok(())
    }

    /// Calls random members at a constant rate, however slowly they respond. Never returns.
    pub(super) async fn overwrite(
        self: Arc<Self>,
        shared: Arc<Shared>,
        samples: Arc<Samples>,
        mut random: Random,
    ) {
        let mut ticks = interval(CALL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut calls = FuturesUnordered::new();
        loop {
            tokio::select! {
                _ = ticks.tick() => calls.push(self.call(&shared, random.fork())),
                Some((call, latency)) = calls.next() => samples.record(call, latency),
            }
        }
    }

    async fn call(&self, shared: &Shared, mut random: Random) -> (BulkCall, Duration) {
        let client = shared.client(&mut random);
        let call = if random.one_in(3) {
            BulkCall::Read
        } else {
            BulkCall::Write
        };

        let begun = Instant::now();
        let result = shared
            .operate(&client, "bulk", |number| {
                self.request(call, &number, &mut random)
            })
            .await;

        // A call that fails at once must not count as a fast one.
        (call, result.map_or(RESPONSE_TIMEOUT, |()| begun.elapsed()))
    }

    fn request(&self, call: BulkCall, number: &Bytes, random: &mut Random) -> ClientRequest {
        match call {
            BulkCall::Read => ClientRequest::Read {
                keys: self.range(KEYS_PER_CALL, random),
                serializable: false,
            },
            BulkCall::Write => self.write(number, random),
        }
    }

    /// Returns a write of random keys. Since some keys stay for long, no old file becomes obsolete as a whole.
    fn write(&self, number: &Bytes, random: &mut Random) -> ClientRequest {
        if random.one_in(WRITES_PER_DELETION) {
            let prefix = format!("{SHORT_LIVED}{:x}", random.below(16));
            return ClientRequest::Delete(Keys::Prefix(prefix));
        }

        let keys: BTreeSet<_> = (0..KEYS_PER_CALL)
            .map(|_| key(random.below(self.keys)))
            .collect();
        let mut writes: Vec<_> = keys
            .into_iter()
            .map(|key| (key, Some(self.value(number, random))))
            .collect();
        for _ in 0..SHORT_LIVED_PER_WRITE {
            let key = format!("{SHORT_LIVED}{:016x}{}", random.next(), self.key_padding);
            writes.push((key, Some(number.clone())));
        }
        ClientRequest::unconditional_txn(writes)
    }
}

/// Returns a key that the user `alice` may read.
fn key(number: u64) -> String {
    format!("bulk/{number:08}")
}

/// Reads all pairs of a member at a revision, with digests as their values.
pub(super) async fn read_all(client: &Client, revision: i64) -> Result<Pairs> {
    let (key, range_end) = Keys::All.range();
    let limit = BATCH_KEYS as i64;
    let mut request = RangeRequest {
        key,
        range_end,
        revision,
        limit,
        serializable: true,
        ..RangeRequest::default()
    };

    let mut all = Pairs::new();
    loop {
        let response = client.kv.clone().range(request.clone()).await?.into_inner();
        let Some(last) = response.kvs.last() else {
            return Ok(all);
        };
        request.key = [&last.key[..], b"\0"].concat().into();

        let mut page = pairs(&response.kvs)?;
        digest::pairs(&mut page);
        all.extend(page);
    }
}
