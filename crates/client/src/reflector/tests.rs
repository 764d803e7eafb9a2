//! Compares random runs of the copy with a simple model. After any lists, changes and restores, the copy must equal the
//! store at its revision. The state that a subscriber derives from its snapshot and changes must also be correct,
//! however slow the subscriber is. The runs count the situations that they reach, to detect a loss of coverage.

use std::collections::BTreeMap;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use stentor_proto::mvccpb;

use crate::error::{Error, ErrorKind};
use crate::keyspace::{KeyValue, Revision};
use crate::reflector::change::{Change, Changes, SubscriptionItem};
use crate::reflector::entry::{Decoded, Entry};
use crate::reflector::relist::{OutOfOrder, Relist};
use crate::reflector::status::SyncState;
use crate::reflector::store::{Op, Store, SubscriberId};
use crate::transport::Random;

/// Value that can't be decoded.
const NONSENSE: &str = "x";

type Value = Entry<u64>;
type Pairs = BTreeMap<Bytes, KeyValue>;

fn decode(pair: &KeyValue) -> Decoded<Value> {
    match pair.value_str().unwrap().parse::<u64>() {
        Ok(value) => Ok(std::sync::Arc::new(Entry { pair: pair.clone(), value })),
        Err(error) => Err(crate::DecodeError::new(pair.clone(), error.into())),
    }
}

fn is_good(pair: &KeyValue) -> bool {
    pair.value_str() != Some(NONSENSE)
}

fn revision(n: i64) -> Revision {
    Revision::new(n).unwrap()
}

fn pair(key: &str, value: &str, modified: i64) -> KeyValue {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    crate::keyspace::Namespace::default().pair(mvccpb::KeyValue {
        key,
        value,
        create_revision: modified,
        mod_revision: modified,
        version: 1,
        lease: 0,
    })
}

/// The copied store: its state at each revision, starting with the first one.
struct Origin(Vec<Pairs>);

impl Origin {
    fn current(&self) -> i64 {
        self.0.len() as i64
    }

    fn at(&self, revision: i64) -> &Pairs {
        &self.0[revision as usize - 1]
    }

    /// Creates a revision that changes up to `most` of `keys` keys.
    fn write(&mut self, random: &mut Random, keys: u64, most: u64) {
        let revision = self.current() + 1;
        let mut pairs = self.at(self.current()).clone();
        for _ in 0..random.next() % (most + 1) {
            let key = format!("{:03}", random.next() % keys);
            match random.next() % 8 {
                0..3 => drop(pairs.remove(key.as_bytes())),
                3 => drop(pairs.insert(key.clone().into(), pair(&key, NONSENSE, revision))),
                _ => {
                    let value = (random.next() % 1000).to_string();
                    pairs.insert(key.clone().into(), pair(&key, &value, revision));
                }
            }
        }
        self.0.push(pairs);
    }

    /// Returns the watch events of a revision.
    fn events(&self, at: i64) -> Vec<Op<Value>> {
        let (before, now) = (self.at(at - 1), self.at(at));
        let gone = before.keys().filter(|key| !now.contains_key(*key)).map(|key| Op::Delete(key.clone()));
        let put = now.values().filter(|pair| before.get(pair.key()) != Some(pair)).map(|pair| Op::Put(decode(pair)));
        gone.chain(put).collect()
    }
}

/// Simulated subscriber.
struct Subscriber {
    id: SubscriberId,
    has: Pairs,
    /// Pairs that were reported as invalid.
    invalid: Pairs,
    /// True between the notification that it lagged and the difference.
    lagged: bool,
    /// Probability, in percent, that it takes an item at each opportunity.
    diligence: u64,
}

struct Run {
    random: Random,
    keys: u64,
    limit: usize,
    origin: Origin,
    store: Store<Value>,
    /// Current pairs that the copy should know; empty before the first list.
    copied: Pairs,
    /// Expected content of the copy: the last good pair of each key.
    good: Pairs,
    subscribers: Vec<Subscriber>,
    reached: BTreeMap<&'static str, u64>,
}

impl Run {
    fn new(seed: u64) -> Run {
        let mut random = Random::seeded(seed);
        let limits = [1, 30][random.next() as usize % 2];
        let keys = 1 + random.next() % 40;
        let limit = 1 + (random.next() % limits) as usize;
        let origin = Origin(vec![Pairs::new()]);
        let store = Store::new();
        let copied = Pairs::new();
        let good = Pairs::new();
        let subscribers = Vec::new();
        Run { random, keys, limit, origin, store, copied, good, subscribers, reached: BTreeMap::new() }
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.random.next() % bound
    }

    fn count(&mut self, what: &'static str, times: usize) {
        *self.reached.entry(what).or_default() += times as u64;
    }

    fn step(&mut self) {
        match self.below(100) {
            0..40 => {
                let most = if self.below(10) == 0 { self.keys } else { 3 };
                self.origin.write(&mut self.random, self.keys, most);
            }
            40..60 => self.follow(),
            60..64 => self.list(),
            64 => self.restore(),
            65..70 if self.subscribers.len() < 5 => self.subscribe(),
            70..72 => self.unsubscribe(),
            _ => self.take(),
        }
        self.check_copy();
        self.check_memory();
    }

    /// Delivers some revisions by a watch, and sometimes a progress notification.
    fn follow(&mut self) {
        if self.store.revision() == Revision::ZERO {
            return;
        }
        let until = (self.store.revision().get() + self.below(8) as i64).min(self.origin.current());
        for at in self.store.revision().get() + 1..=until {
            let ops = self.origin.events(at);
            // A watch doesn't report revisions without changes in the range.
            if !ops.is_empty() {
                self.store.apply(revision(at), ops);
                self.count("revisions from a watch", 1);
            }
            self.expect(self.origin.at(at).clone());
        }
        // Repeats an update that was already delivered.
        if until > 1 && self.below(3) == 0 {
            self.store.apply(revision(until - 1).min(self.store.revision()), self.origin.events(until));
        }
        self.store.progress(revision(until));
    }

    /// Updates the expected content of the copy.
    fn expect(&mut self, pairs: Pairs) {
        self.good.retain(|key, _| pairs.contains_key(key));
        let kept = pairs.values().filter(|pair| !is_good(pair) && self.good.contains_key(pair.key())).count();
        self.count("invalid values with a last good one", kept);
        self.good.extend(pairs.iter().filter(|(_, pair)| is_good(pair)).map(|(key, pair)| (key.clone(), pair.clone())));
        self.copied = pairs;
    }

    /// Reads a list page by page. It may fail in between.
    fn list(&mut self) {
        let now = self.origin.at(self.origin.current()).clone();
        let all: Vec<_> = now.values().cloned().collect();
        let page = 1 + self.below(10) as usize;
        let mut relist = Relist::new();
        for page in all.chunks(page) {
            let differs = relist.page(&self.store, page.to_vec()).unwrap();
            let had = |pair: &KeyValue| self.copied.get(pair.key()) == Some(pair);
            assert!(differs.iter().all(|pair| !had(pair)), "decodes an unchanged pair");
            let unchanged = page.iter().filter(|pair| had(pair)).count();
            self.count("pairs of a list that had not changed", unchanged);
            relist.put(differs.iter().map(decode));
            self.check_copy();
            if self.below(20) == 0 {
                self.count("lists that broke off", 1);
                return;
            }
        }
        let gone = self.copied.keys().filter(|key| !now.contains_key(*key)).count();
        let before = self.store.revision();
        relist.apply(&mut self.store, revision(self.origin.current()));
        self.count("keys that a list lacks", gone);
        self.count("lists", 1);
        self.count("lists of another history", usize::from(self.store.revision() < before));
        self.expect(now);
    }

    /// Restores the store to an earlier revision, from which a different history continues. The watch ends, and a new
    /// list follows.
    fn restore(&mut self) {
        let back_to = 1 + self.below(self.origin.current() as u64) as usize;
        self.origin.0.truncate(back_to);
        for _ in 0..self.below(4) {
            self.origin.write(&mut self.random, self.keys, 3);
        }
        let lists = *self.reached.get("lists").unwrap_or(&0);
        while *self.reached.get("lists").unwrap_or(&0) == lists {
            self.list();
        }
    }

    fn subscribe(&mut self) {
        let (id, snapshot) = self.store.subscribe(self.limit);
        assert_eq!(snapshot.revision(), self.store.revision());
        let has: Pairs = snapshot.iter().map(|entry| (entry.pair().key().clone(), entry.pair().clone())).collect();
        assert_eq!(has, self.good);
        let invalid =
            snapshot.invalid().iter().map(|error| (error.pair().key().clone(), error.pair().clone())).collect();
        let diligence = [1, 20, 90][self.below(3) as usize];
        self.subscribers.push(Subscriber { id, has, invalid, lagged: false, diligence });
        self.count("subscriptions", 1);
    }

    fn unsubscribe(&mut self) {
        if !self.subscribers.is_empty() {
            let which = self.below(self.subscribers.len() as u64) as usize;
            let id = self.subscribers.swap_remove(which).id;
            self.store.unsubscribe(id);
            assert!(self.store.queue(id).is_none());
        }
    }

    fn take(&mut self) {
        for which in 0..self.subscribers.len() {
            if self.below(100) < self.subscribers[which].diligence {
                for _ in 0..1 + self.below(3) {
                    self.take_one(which);
                }
            }
        }
    }

    /// Lets a subscriber take one item. Returns false if there is none.
    fn take_one(&mut self, which: usize) -> bool {
        let mut cx = Context::from_waker(Waker::noop());
        let subscriber = &mut self.subscribers[which];
        let Poll::Ready(item) = self.store.poll_take(subscriber.id, &mut cx) else {
            // The subscriber has received everything.
            assert!(!subscriber.lagged);
            self.check_subscriber(which);
            return false;
        };
        match item.unwrap().unwrap() {
            SubscriptionItem::Lagged { changes } => {
                assert!(!std::mem::replace(&mut subscriber.lagged, true), "the lag was reported twice");
                assert!(changes > 0);
                self.count("subscribers that fell behind", 1);
            }
            SubscriptionItem::Changes(changes) => self.check_changes(which, &changes),
        }
        true
    }

    fn check_changes(&mut self, which: usize, changes: &Changes<Value>) {
        let subscriber = &mut self.subscribers[which];
        let caught_up = std::mem::take(&mut subscriber.lagged);
        assert!(!caught_up || changes.is_difference());
        assert!(caught_up || !changes.is_empty());
        let removed_until = changes.iter().position(|change| !matches!(change, Change::Removed(_)));
        let (removed, rest) = changes.changes().split_at(removed_until.unwrap_or(changes.changes().len()));
        if changes.is_difference() {
            assert!(rest.iter().all(|change| !matches!(change, Change::Removed(_))), "removals must come first");
            assert!(removed.is_sorted_by_key(|change| change.key()) && rest.is_sorted_by_key(|change| change.key()));
        }
        for change in changes {
            let old = subscriber.has.remove(change.key());
            assert_eq!(
                change.before().map(|old| old.pair()),
                old.as_ref(),
                "the previous pair must be the one that the subscriber had"
            );
            let new = change.after().map(|new| new.pair().clone());
            let was_invalid = subscriber.invalid.remove(change.key()).is_some();
            if let Change::Invalid { key, error, .. } = change {
                assert_eq!(new, old, "an invalid value must not replace the pair");
                subscriber.invalid.insert(key.clone(), error.pair().clone());
            } else {
                // A restore can bring back the pair from before the changes that a subscriber missed.
                assert!(new != old || was_invalid || caught_up, "reports an unchanged pair");
            }
            if let Some(new) = new {
                assert_eq!(new.value_str(), Some(change.after().unwrap().value().to_string().as_str()));
                subscriber.has.insert(new.key().clone(), new);
            }
        }
        if caught_up {
            assert_eq!(changes.revision(), self.store.revision());
            self.check_subscriber(which);
        }
        self.count("differences with removals and others", usize::from(!removed.is_empty() && !rest.is_empty()));
        self.count("empty differences", usize::from(changes.is_empty()));
        self.count("revisions larger than a queue", usize::from(!caught_up && changes.changes().len() > self.limit));
    }

    /// Checks a subscriber that has received everything.
    fn check_subscriber(&self, which: usize) {
        let Subscriber { has, invalid, .. } = &self.subscribers[which];
        assert_eq!(*has, self.good);
        // The deletion of a key that never had a valid value is not reported.
        let existing = invalid.iter().filter(|(key, _)| self.copied.contains_key(*key));
        assert!(existing.eq(self.copied.iter().filter(|(_, pair)| !is_good(pair))));
    }

    fn check_copy(&mut self) {
        let good = &self.good;
        assert_eq!(self.store.len(), good.len());
        assert_eq!(self.store.snapshot().len(), good.len());
        assert!(self.store.range::<&[u8]>(&..).map(|entry| entry.pair()).eq(good.values()));
        let invalid = self.store.invalid();
        assert_eq!(invalid.len(), self.store.invalid_len());
        assert!(invalid.iter().map(|error| error.pair()).eq(self.copied.values().filter(|pair| !is_good(pair))));
    }

    /// A queue never exceeds its limit, except for a single revision. A lagging subscriber costs no more memory than
    /// the pairs it has and the current pairs.
    fn check_memory(&self) {
        for subscriber in &self.subscribers {
            let queue = self.store.queue(subscriber.id).unwrap();
            let (queued, keys) = queue.kept();
            assert!(queued <= self.limit || queue.waiting() == 1, "{queued} changes wait");
            assert!(keys <= subscriber.has.len() + self.store.len(), "{keys} keys are kept for a lagging subscriber");
        }
    }

    /// Lets every subscriber receive all outstanding changes, and then the end of the subscription.
    fn finish(mut self) -> BTreeMap<&'static str, u64> {
        for which in 0..self.subscribers.len() {
            while self.take_one(which) {}
        }
        self.store.end(Error::closed());
        for subscriber in &self.subscribers {
            let last = self.store.poll_take(subscriber.id, &mut Context::from_waker(Waker::noop()));
            assert!(matches!(last, Poll::Ready(Some(Err(error))) if error.kind() == ErrorKind::Closed));
        }
        self.reached
    }
}

#[test]
fn the_copy_and_its_subscribers_follow_the_store() {
    let mut reached = BTreeMap::<_, u64>::new();
    for seed in 0..300 {
        let mut run = Run::new(seed);
        for _ in 0..400 {
            run.step();
        }
        for (what, times) in run.finish() {
            *reached.entry(what).or_default() += times;
        }
    }
    let wanted = [
        "revisions from a watch",
        "lists",
        "lists that broke off",
        "lists of another history",
        "keys that a list lacks",
        "pairs of a list that had not changed",
        "subscriptions",
        "subscribers that fell behind",
        "differences with removals and others",
        "empty differences",
        "revisions larger than a queue",
        "invalid values with a last good one",
    ];
    for what in wanted {
        assert!(reached.get(what).is_some_and(|times| *times > 0), "no {what} in {reached:?}");
    }
}

#[test]
fn pages_out_of_order_are_refused() {
    let mut store = Store::<KeyValue>::new();
    let mut list = Relist::new();
    assert_eq!(list.page(&store, vec![pair("a", "1", 1), pair("b", "1", 1)]).unwrap().len(), 2);
    assert_eq!(list.page(&store, vec![pair("b", "1", 1)]), Err(OutOfOrder));
    Relist::new().apply(&mut store, revision(1));
    assert_eq!(store.len(), 0);
}

#[test]
fn ranges_select_the_keys_between_their_bounds() {
    let mut store = Store::<KeyValue>::new();
    let slots = ["a", "b", "b/1", "c"].map(|key| Ok(std::sync::Arc::new(pair(key, "1", 1))));
    let mut list = Relist::new();
    list.put(slots);
    list.apply(&mut store, revision(1));
    let keys = |range: (std::ops::Bound<&str>, std::ops::Bound<&str>)| {
        let inside: Vec<_> = store.range::<&str>(&range).map(|pair| pair.key_str().unwrap().to_owned()).collect();
        let snapshot = store.snapshot();
        let same: Vec<_> =
            snapshot.range::<&str>(range).iter().map(|pair| pair.key_str().unwrap().to_owned()).collect();
        assert_eq!(inside, same, "{range:?}");
        inside.join(" ")
    };
    use std::ops::Bound::{Excluded, Included, Unbounded};
    assert_eq!(keys((Included("b"), Excluded("c"))), "b b/1");
    assert_eq!(keys((Excluded("b"), Included("c"))), "b/1 c");
    assert_eq!(keys((Unbounded, Included("b"))), "a b");
    assert_eq!(keys((Excluded("b"), Unbounded)), "b/1 c");
    assert_eq!(keys((Included("aa"), Included("aa"))), "");
    // An inverted range, for which a map would panic.
    assert_eq!(keys((Included("c"), Excluded("b"))), "");
    assert_eq!(keys((Excluded("b"), Excluded("b"))), "");
    assert_eq!(store.snapshot().get("b").unwrap().key_str(), Some("b"));
    assert!(store.snapshot().get("bb").is_none());
}

#[test]
fn reflector_handles_are_send_and_sync() {
    use crate::kv::ListThenWatch;
    use crate::reflector::builder::ReflectBuilder;
    use crate::reflector::entry::DecodeError;
    use crate::reflector::handle::Reflector;
    use crate::reflector::snapshot::Snapshot;
    use crate::reflector::subscription::Subscription;
    fn any_thread<T: Send + Sync + 'static>() {}
    any_thread::<(Reflector, ReflectBuilder, Subscription, Snapshot, SubscriptionItem, ListThenWatch, DecodeError)>();
    any_thread::<(Reflector<Value>, ReflectBuilder<Value>, Subscription<Value>, Change<Value>, Changes<Value>)>();
    fn futures(copy: &Reflector<Value>, changes: &mut Subscription<Value>) -> impl Send {
        (copy.ready(), copy.wait_for(Revision::FIRST), copy.get_linearizable("a"), changes.next())
    }
    let _ = futures;
}

#[test]
fn permission_errors_are_reported_until_they_are_resolved() {
    let now = tokio::time::Instant::now();
    let mut state = SyncState::new(now);
    assert!(state.refusal().is_none(), "the reflector has only just started");
    for passes in [ErrorKind::Unavailable, ErrorKind::Busy, ErrorKind::Compacted] {
        state.out_of_sync(Some(Error::new(passes)), now);
        assert!(state.refusal().is_none());
    }
    let later = now + std::time::Duration::from_secs(5);
    state.out_of_sync(Some(Error::new(ErrorKind::PermissionDenied)), later);
    assert_eq!(state.refusal().map(Error::kind), Some(ErrorKind::PermissionDenied));
    assert_eq!(state.status(later).out_of_sync, Some(std::time::Duration::from_secs(5)), "since the first problem");
    state.listed();
    assert!(state.refusal().is_none());
    assert!(state.status(later).last_error.is_some() && state.status(later).lists == 1);
    state.ended = Some(Error::closed());
    assert_eq!(state.refusal().map(Error::kind), Some(ErrorKind::Closed));
}
