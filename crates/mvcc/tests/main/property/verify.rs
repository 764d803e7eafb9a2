//! Compares a view and the stored records with the model.

use std::collections::BTreeMap;
use std::rc::Rc;

use prost::Message;
use stentor_mvcc::engine::memory::MemoryEngine;
use stentor_mvcc::engine::{Batch, Durability, Engine, Family};
use stentor_mvcc::internal::TwoPassEncoder;
use stentor_mvcc::internal::key_index::{Generation, KeyChange};
use stentor_mvcc::{ChangeId, Hashed, LeaseId, Options, Published, Record, Store, View};
use stentor_proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use stentor_proto::{EtcdError, KeyInterval, Revision};

use super::harness::{Checked, refusal};
use crate::application::Leases;
use crate::ensure;
use crate::model::{Event, Found, Model, revision};

/// Compares everything that can be read.
pub(crate) fn all(published: &Published<Leases>, model: &Model) -> Checked {
    let view = &published.view;
    ensure!(
        view.revision().get() == model.revision(),
        "the revision is {}",
        view.revision()
    );
    ensure!(
        view.keys() == model.newest().len() as u64,
        "there are {} keys",
        view.keys()
    );
    compacted(view, model)?;
    leases(published, model)?;

    for at in model.compacted.max(1)..=model.revision() {
        let everything = RangeRequest {
            key: b"\0"[..].into(),
            range_end: b"\0"[..].into(),
            revision: at,
            ..RangeRequest::default()
        };
        range(view, &everything, &model.range(&everything))?;
        let count = RangeRequest {
            count_only: true,
            ..everything
        };
        range(view, &count, &model.range(&count))?;
    }

    if model.compacted > 1 {
        let below = RangeRequest {
            key: "a".into(),
            revision: model.compacted - 1,
            ..RangeRequest::default()
        };
        range(view, &below, &Err(EtcdError::Compacted))?;
    }

    history(view, model)?;
    hash(view, model, model.compacted)?;
    hash(view, model, 0)
}

pub(crate) fn compacted(view: &View, model: &Model) -> Checked {
    let found = view.compacted().map_or(-1, Revision::get);
    ensure!(
        found == model.compacted,
        "compacted at {found}, not {}",
        model.compacted
    );
    Ok(())
}

pub(crate) fn leases(Published { view, extension }: &Published<Leases>, model: &Model) -> Checked {
    ensure!(
        extension.0 == model.leases,
        "the leases are {extension:?}, not {:?}",
        model.leases
    );
    let mut attached = 0;
    for id in &model.leases {
        let keys: Vec<_> = view
            .attachments()
            .keys_of(LeaseId::new(*id).unwrap())
            .cloned()
            .collect();
        let expected = model.keys_of(*id);
        ensure!(
            keys == expected,
            "lease {id} has the keys {keys:?}, not {expected:?}"
        );
        attached += keys.len();
    }
    let found = view.attachments().iter().count();
    ensure!(
        found == attached,
        "{found} keys are attached, not {attached}"
    );
    Ok(())
}

/// Compares a range read.
pub(crate) fn range(
    view: &View,
    request: &RangeRequest,
    expected: &Result<Found, EtcdError>,
) -> Checked {
    let result = refusal(view.range(request))?;
    if let Ok(result) = &result {
        let revision = result.revision;
        ensure!(
            revision == view.revision(),
            "a read tells revision {revision}"
        );
    }

    let found = result.map(|r| Found {
        kvs: r.kvs,
        more: r.more,
        count: r.count,
    });
    ensure!(
        found == *expected,
        "{request:#?} found {found:#?}, not {expected:#?}"
    );

    let encoded = refusal(
        TwoPassEncoder::range(view, request, &ResponseHeader::default())
            .and_then(TwoPassEncoder::into_vec),
    )?;
    let decoded = match encoded {
        Ok(bytes) => Ok(RangeResponse::decode(&bytes[..]).map_err(|e| e.to_string())?),
        Err(error) => Err(error),
    };
    let decoded = decoded.map(|r| Found {
        kvs: r.kvs,
        more: r.more,
        count: r.count,
    });
    ensure!(
        decoded == *expected,
        "{request:#?} is encoded as {decoded:#?}, not {expected:#?}"
    );
    Ok(())
}

/// Compares history from the compacted revision on, with the previous value of each event.
fn history(view: &View, model: &Model) -> Checked {
    let from = model.compacted.max(0);
    let records = view
        .history(revision(from), view.revision())
        .map_err(|e| e.to_string())?;
    let records = records
        .collect::<Result<Vec<_>, _>>()
        .map_err(|e| e.to_string())?;
    let expected: Vec<_> = model.history(from).cloned().collect();
    events(records.iter(), expected.iter())?;

    for from in [from, from.midpoint(model.revision())] {
        for range in [
            KeyInterval::all(),
            KeyInterval::prefix("a"),
            KeyInterval::key("b"),
        ] {
            let mut ids = view
                .index()
                .changes_since(&range, revision(from), usize::MAX)
                .ok_or("the search gave up")?;
            ids.sort_unstable();
            let found = view.records(&ids, usize::MAX).map_err(|e| e.to_string())?;
            let scanned = records
                .iter()
                .filter(|r| r.id.revision.get() >= from && range.contains(r.key()));
            ensure!(
                found.iter().eq(scanned),
                "the index finds {ids:?} in {range:?} from {from} on"
            );
        }
    }

    for event in &expected {
        let key = &event.pair.key;
        let before = event.revision - 1;
        let owed = model.state(before).get(key);
        let found = view
            .pair_at(key, revision(before))
            .map_err(|e| e.to_string())?;
        ensure!(
            found.as_ref() == owed,
            "before {event:?} there was {found:?}, not {owed:?}"
        );
    }

    if from > 0 {
        let below = view.history(revision(from - 1), view.revision()).map(drop);
        ensure!(
            refusal(below)? == Err(EtcdError::Compacted),
            "history below the compacted revision is given out"
        );
    }
    Ok(())
}

/// Compares records with events.
pub(crate) fn events<'a>(
    records: impl ExactSizeIterator<Item = &'a Record>,
    events: impl ExactSizeIterator<Item = &'a Rc<Event>>,
) -> Checked {
    ensure!(
        records.len() == events.len(),
        "{} events instead of {}",
        records.len(),
        events.len()
    );
    for (record, event) in records.zip(events) {
        let same = record.id == id(event)
            && record.is_delete() == event.delete
            && record.time_unix_ms == event.time_unix_ms
            && record.pair().is_ok_and(|pair| pair == event.pair);
        ensure!(same, "the event {record:?} should be {event:?}");
    }
    Ok(())
}

fn id(event: &Event) -> ChangeId {
    ChangeId {
        revision: revision(event.revision),
        sub: event.sub,
    }
}

/// Compares the hashes at a revision.
pub(crate) fn hash(view: &View, model: &Model, at: i64) -> Checked {
    let hashed = if at <= 0 { model.revision() } else { at };
    let expected = if hashed > model.revision() {
        Err(EtcdError::FutureRev)
    } else if hashed < model.compacted {
        Err(EtcdError::Compacted)
    } else {
        Ok((model.pairs_hash(hashed), model.history_hash(hashed)))
    };
    let pairs = refusal(view.hash(Hashed::Pairs(Revision::new(at))))?;
    let history = refusal(view.hash(Hashed::History(Revision::new(at))))?;
    let found = pairs.and_then(|pairs| Ok((pairs.hash, history?.hash)));
    ensure!(
        found == expected,
        "the hashes at {at} are {found:?}, not {expected:?}"
    );
    Ok(())
}

/// Compares the records on disk with the model's, after reclaiming space up to `finished`, or slightly more if the next
/// compaction was started. Each record must name the change it replaced, and their sizes must match the total.
pub(crate) fn on_disk(
    view: &View,
    engine: &dyn Engine,
    model: &Model,
    finished: Revision,
) -> Checked {
    let scan = engine
        .scan(Family::History, &[], None)
        .map_err(|e| e.to_string())?;
    let mut found: Vec<Record> = Vec::new();
    for entry in scan {
        let (key, value) = entry.map_err(|e| e.to_string())?;
        let id = ChangeId::from_bytes(&key).ok_or("a key of history is malformed")?;
        found.push(Record::decode(id, value).map_err(|e| e.to_string())?);
    }

    let bytes: u64 = found.iter().map(Record::logical_bytes).sum();
    ensure!(
        bytes == view.logical_bytes(),
        "records take {bytes} bytes, not {}",
        view.logical_bytes()
    );

    let at_most: Vec<_> = model.kept(finished.get()).collect();
    let at_least: Vec<_> = model.kept(model.compacted).collect();
    let ids: Vec<ChangeId> = found.iter().map(|r| r.id).collect();
    let is_complete = at_least.iter().all(|event| ids.contains(&id(event)));
    ensure!(is_complete, "of {at_least:?} only {ids:?} are on disk");

    let needless: Vec<_> = ids
        .iter()
        .filter(|i| !at_most.iter().any(|e| id(e) == **i))
        .collect();
    ensure!(needless.is_empty(), "{needless:?} are still on disk");

    found.iter().try_for_each(|record| previous(record, model))
}

fn previous(record: &Record, model: &Model) -> Checked {
    let earlier = model
        .events
        .iter()
        .rev()
        .find(|e| e.pair.key == record.key() && id(e) < record.id);
    let right = match (record.previous, earlier) {
        (Some(previous), Some(earlier)) => previous == id(earlier),
        (Some(_), None) => false,
        (None, None) => true,
        // The tombstone may have been deleted.
        (None, Some(earlier)) => earlier.delete && earlier.revision < model.compacted,
    };
    ensure!(
        right,
        "{record:?} names a wrong change before it; that was {earlier:?}"
    );
    Ok(())
}

/// Compares the index and leases of a view with a store that was opened without a checkpoint.
pub(crate) fn same_as_without_checkpoint(view: &View, engine: &dyn Engine) -> Checked {
    let mut batch = Batch::default();
    for family in [Family::History, Family::Meta] {
        for entry in engine.scan(family, &[], None).map_err(|e| e.to_string())? {
            let (key, value) = entry.map_err(|e| e.to_string())?;
            batch.put(family, key, value);
        }
    }

    let copy = MemoryEngine::default();
    copy.write(batch, Durability::Synced)
        .map_err(|e| e.to_string())?;
    let copy = Store::open(copy, Options::default())
        .map_err(|e| e.to_string())?
        .view();

    let (ours, theirs) = (index(view), index(&copy));
    ensure!(
        ours == theirs,
        "with its checkpoint the index is {ours:#?}, without {theirs:#?}"
    );

    let ours: BTreeMap<_, _> = view.attachments().iter().collect();
    let theirs: BTreeMap<_, _> = copy.attachments().iter().collect();
    ensure!(
        ours == theirs,
        "with its checkpoint the leases have {ours:#?}, without {theirs:#?}"
    );
    Ok(())
}

/// Returns all keys with their changes and generations.
pub(crate) fn index(view: &View) -> Vec<(Vec<u8>, Vec<KeyChange>, Option<Generation>)> {
    view.index()
        .entries_in(&stentor_proto::KeyInterval::all())
        .map(|e| (e.key().to_vec(), e.changes().collect(), e.generation()))
        .collect()
}
