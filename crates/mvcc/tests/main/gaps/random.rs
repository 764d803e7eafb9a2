//! Long random histories, in which many times the bound on tombstones passes through a store.

use std::collections::BTreeSet;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use stentor_harness::settings;
use stentor_mvcc::engine::Durability;
use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_mvcc::snapshot::RestoreOptions;
use stentor_mvcc::{CompactionStep, Gap, Missed, Options, Revision, Store};
use stentor_proto::KeyInterval;
use stentor_proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
use stentor_proto::mvccpb::KeyValue;

use super::{check, expected, for_replica, gap_of, next_page, restored};
use crate::model::revision;

const SITUATIONS: [&str; 13] = [
    "nothing missed",
    "creations missed",
    "puts missed",
    "last changes known",
    "known beyond the tombstones",
    "aged out",
    "voided by a restore",
    "ten times the bound deleted",
    "crash while reclaiming",
    "transfer before reclaiming",
    "transfer after files were replaced",
    "delivery outlasted a compaction",
    "delivery refused",
];

/// Bounds, each with the number of bytes that pad a key. With long keys, a file has several blocks.
const SHAPES: [(usize, usize); 6] = [
    (0, 0),
    (100, 0),
    (1_000, 0),
    (150_000, 2_000),
    (usize::MAX, 0),
    (usize::MAX, 2_000),
];

#[test]
fn gaps_agree_with_an_uncompacted_history() {
    let cases = settings::count("STENTOR_CASES", 300_usize).div_ceil(25);
    let mut reached = BTreeSet::new();
    for seed in (settings::seed(1)..).take(cases) {
        println!("STENTOR_SEED={seed} STENTOR_CASES=1");
        let mut case = Case::new(seed);
        for _ in 0..250 {
            case.step();
            case.deliver();
            case.check_bound();
            (0..4).for_each(|_| case.check_a_gap());
        }
        reached.extend(case.reached);
    }

    if cases >= 2 * SHAPES.len() {
        assert_eq!(reached, SITUATIONS.into());
    }
}

struct Case {
    random: StdRng,
    bound: usize,
    padding: String,
    disk: Disk,
    store: Store,
    history: Vec<KeyValue>,
    oldest_known_revision: Revision,
    /// A gap that is read while the store changes, with the changes that are still to come.
    delivery: Option<(Gap, Vec<KeyValue>)>,
    reached: BTreeSet<&'static str>,
}

fn open(disk: &Disk, bound: usize) -> Store {
    let mut options = Options::default();
    options.durability = Durability::Buffered;
    options.kept_tombstone_bytes = bound;
    Store::open(MemoryEngine::open(disk).unwrap(), options).unwrap()
}

impl Case {
    fn new(seed: u64) -> Case {
        let (bound, padding) = SHAPES[seed as usize % SHAPES.len()];
        let disk = Disk::new();
        Case {
            random: StdRng::seed_from_u64(seed),
            bound,
            padding: "-".repeat(padding),
            store: open(&disk, bound),
            disk,
            history: Vec::new(),
            oldest_known_revision: revision(2),
            delivery: None,
            reached: BTreeSet::new(),
        }
    }

    fn key(&mut self) -> Bytes {
        let n = self.random.random_range(0..40);
        match self.random.random() {
            true => format!("a/{n}{}", self.padding).into(),
            false => format!("b/{}{n}", self.padding).into(),
        }
    }

    fn range(&mut self) -> KeyInterval {
        match self.random.random_range(0..6) {
            0 => KeyInterval::from_key(self.key()),
            1 => KeyInterval::interval(self.key(), self.key()),
            2 => KeyInterval::prefix(self.key()),
            3 => KeyInterval::prefix("a/quiet"),
            _ => KeyInterval::key(self.key()),
        }
    }

    /// Returns a revision up to the compacted one, and often a recent one.
    fn position(&mut self) -> Revision {
        let compacted = self.store.view().compacted().unwrap_or_default().get();
        let most = *[10, 100, compacted].choose(&mut self.random).unwrap();
        revision((compacted - self.random.random_range(0..=most)).max(1))
    }

    fn note(&mut self, is_reached: bool, situation: &'static str) {
        self.reached.extend(is_reached.then_some(situation));
    }

    fn step(&mut self) {
        match self.random.random_range(0..200) {
            0..90 => (0..10).for_each(|_| self.write()),
            90..125 => self.compact(),
            125..155 => self.store.finish_compactions().unwrap(),
            155..170 => drop(self.store.compact_step(5).unwrap()),
            170..175 => self.store.checkpoint_index().unwrap(),
            175..190 => self.crash(),
            190..199 => self.transfer(),
            _ => self.restore(),
        }
    }

    fn write(&mut self) {
        let next = self.store.view().revision().next();
        let key = self.key();
        if self.random.random_bool(0.6) {
            let put = PutRequest {
                key,
                ..Default::default()
            };
            self.store.put(put).unwrap();
        } else {
            let (key, range_end) = KeyInterval::prefix(key).to_wire();
            let delete = DeleteRangeRequest {
                key,
                range_end,
                ..Default::default()
            };
            self.store.delete_range(delete).unwrap();
        }

        let view = self.store.view();
        for record in view.history(next, next).unwrap() {
            self.history.push(record.unwrap().pair().unwrap());
        }
    }

    fn compact(&mut self) {
        let view = self.store.view();
        let at = Revision::new(view.revision().get() - self.random.random_range(0..8));
        if at > view.compacted() {
            self.store.compact(at.unwrap()).unwrap();
        }
    }

    /// Crashes after one of the first writes of reclaiming, and keeps all or none of the unsynced ones.
    fn crash(&mut self) {
        self.disk.set_full_after(self.random.random_range(1..4));
        let step = self.store.compact_step(5);
        self.note(
            !matches!(step, Ok(CompactionStep::Idle)),
            "crash while reclaiming",
        );
        if self.random.random() {
            self.disk.write_back();
        }
        self.continue_on(self.disk.copy());

        let view = self.store.view();
        self.history
            .retain(|pair| pair.mod_revision <= view.revision().get());
        // Without a log, lost revisions are used again.
        self.delivery
            .take_if(|(gap, _)| gap.end() > view.revision());
    }

    fn transfer(&mut self) {
        let is_pending = self.store.view().compacted() > Some(self.store.compaction_finished());
        self.note(is_pending, "transfer before reclaiming");
        let files = super::tombstone_files(&self.store);
        let snapshot = for_replica(&self.store);

        self.store.finish_compactions().unwrap();
        let is_replaced = !super::tombstone_files(&self.store).starts_with(&files);
        self.note(is_replaced, "transfer after files were replaced");
        self.continue_on(restored(snapshot, &RestoreOptions::default()));
    }

    fn restore(&mut self) {
        let backup = self.store.snapshot("test").unwrap();
        let compacted = backup.view().compacted().unwrap_or_default();
        self.oldest_known_revision = self.oldest_known_revision.max(compacted.next());
        self.continue_on(restored(backup, &RestoreOptions::default()));
    }

    fn continue_on(&mut self, disk: Disk) {
        self.store = open(&disk, self.bound);
        self.disk = disk;
    }

    /// Reads the next page of the delivery, or begins another.
    fn deliver(&mut self) {
        let view = self.store.view();
        let Some((mut gap, due)) = self.delivery.take() else {
            let range = self.range();
            let from = self.position();
            let gap = gap_of(&view, &range, from);
            let (_, due) = expected(&self.history, &range, from..gap.end());
            self.delivery = Some((gap, due));
            return;
        };

        let is_overtaken = view.compacted() > Some(gap.end());
        let Some(page) = next_page(&view, &mut gap, 500) else {
            return self.note(is_overtaken, "delivery refused");
        };
        let rest = due.strip_prefix(&page[..]).unwrap();
        if gap.is_done() {
            assert_eq!(rest, []);
            self.note(
                is_overtaken && !page.is_empty(),
                "delivery outlasted a compaction",
            );
        } else {
            self.delivery = Some((gap, rest.to_vec()));
        }
    }

    /// Checks that the store forgets only what it has to.
    fn check_bound(&mut self) {
        let reach = self.store.view().reach();
        assert_eq!(reach.oldest_known_revision, self.oldest_known_revision);
        if reach.tombstones == reach.oldest_known_revision {
            return;
        }

        // The revision of the last delete that has aged out counts too, since it can't be split.
        let deletes = self.history.iter().filter(|pair| pair.version == 0);
        let mut revisions = deletes.map(|pair| pair.mod_revision);
        let aged = revisions.rfind(|at| *at < reach.tombstones.get()).unwrap();
        assert!(self.deleted_bytes_since(aged) >= self.bound / 4 * 3);

        let is_aged = self.bound > 0
            && self.deleted_bytes_since(self.oldest_known_revision.get()) > 10 * self.bound;
        self.note(is_aged, "ten times the bound deleted");
    }

    fn deleted_bytes_since(&self, from: i64) -> usize {
        self.history
            .iter()
            .filter(|pair| pair.version == 0 && pair.mod_revision >= from)
            .map(|pair| pair.key.len() + 8)
            .sum()
    }

    fn check_a_gap(&mut self) {
        let view = self.store.view();
        let range = self.range();
        let from = self.position();
        let page_bytes = *[0, 5_000, usize::MAX].choose(&mut self.random).unwrap();

        let situation = match check(&view, &self.history, &range, from, page_bytes) {
            Missed::Unknown if from == Revision::FIRST => return,
            Missed::Unknown if from < self.oldest_known_revision => "voided by a restore",
            Missed::Unknown => "aged out",
            _ if from < view.reach().tombstones => "known beyond the tombstones",
            Missed::Nothing => "nothing missed",
            Missed::Creations => "creations missed",
            Missed::Puts => "puts missed",
            Missed::LastChanges => "last changes known",
        };
        self.reached.insert(situation);
    }
}
