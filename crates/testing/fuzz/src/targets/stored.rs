//! Data in the store's directory that is read when a store opens, or later.

use bytes::Bytes;
use stentor_mvcc::Error;
use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_mvcc::engine::{Batch, Durability, Engine, EngineError, Family, Read};
use stentor_proto::EtcdError;
use stentor_proto::storagepb::log_entry::Op;

use super::store;
use crate::{Outcome, Target};

/// Input: engine entries of both column families. Each entry consists of the family (1 byte, odd for history), the
/// lengths of key and value (1 and 2 bytes), the key and the value.
pub const STORED_RECORDS: Target = Target {
    name: "stored_records",
    decode,
    samples,
    refuses: true,
    cost: 1,
};

fn decode(bytes: &[u8]) -> Outcome {
    let disk = Disk::new();
    if let Err(e) = write(&disk, bytes) {
        unreachable!("the simulated disk fails only on request: {e}");
    }
    let outcome = open_and_use(&disk);
    match &outcome {
        // The server refuses the put while an alarm is raised.
        Err(Error::Refused(EtcdError::NoSpace | EtcdError::Corrupt)) => Outcome::Accepted,
        Err(Error::Refused(e)) => {
            unreachable!("damaged data was reported as a refused request: {e}")
        }
        _ => Outcome::of(&outcome),
    }
}

/// Opens and uses the store as a server does at its start. Invalid data must lead to errors.
fn open_and_use(disk: &Disk) -> Result<(), Error> {
    let store = store::open(disk)?;
    store.identity()?;
    store::read_everything(&store)?;
    store.finish_compactions()?;
    if store.view().revision().get() < i64::MAX {
        store.execute(Op::Put(store::put("a", "fresh", 0)))?;
    }
    Ok(())
}

fn write(disk: &Disk, mut bytes: &[u8]) -> Result<(), EngineError> {
    let mut batch = Batch::default();
    while let Some((family, key, value)) = take_entry(&mut bytes) {
        batch.put(
            family,
            Bytes::copy_from_slice(key),
            Bytes::copy_from_slice(value),
        );
    }
    MemoryEngine::open(disk)?.write(batch, Durability::Synced)
}

fn take_entry<'a>(bytes: &mut &'a [u8]) -> Option<(Family, &'a [u8], &'a [u8])> {
    let (&[family, key_len, high, low], rest) = bytes.split_first_chunk::<4>()?;
    let (key, rest) = rest.split_at_checked(key_len.into())?;
    let (value, rest) = rest.split_at_checked(u16::from_be_bytes([high, low]).into())?;
    *bytes = rest;
    Some((
        if family % 2 == 1 {
            Family::History
        } else {
            Family::Meta
        },
        key,
        value,
    ))
}

/// Returns all entries of the sample store with an alarm, in the format of the input.
fn sample() -> Result<Vec<u8>, Error> {
    let disk = Disk::new();
    let store = store::open(&disk)?;
    store::fill(&store)?;
    store.execute(store::alarm())?;
    drop(store);

    let engine = MemoryEngine::open(&disk)?;
    let mut out = Vec::new();
    for (tag, family) in [(0, Family::Meta), (1, Family::History)] {
        for entry in engine.scan(family, &[], None)? {
            let (key, value) = entry?;
            out.extend([tag, key.len() as u8]);
            out.extend((value.len() as u16).to_be_bytes());
            out.extend(key.iter().chain(&value));
        }
    }
    Ok(out)
}

fn samples() -> Vec<Vec<u8>> {
    match sample() {
        Ok(sample) => vec![Vec::new(), sample],
        Err(e) => unreachable!("the sample store cannot be made: {e}"),
    }
}
