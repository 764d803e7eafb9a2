use std::collections::BTreeMap;
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use stentor_proto::mvccpb;

use crate::keyspace::{Namespace, revision};
use crate::reflector::status::SyncState;
use crate::reflector::store::{ReflectorStore, StagedChange};
use crate::transport::Random;
use crate::{DecodeError, Error, ErrorKind, KeyValue};

fn pair(key: impl Into<Bytes>, mod_revision: i64) -> KeyValue {
    Namespace::default().pair(mvccpb::KeyValue {
        key: key.into(),
        mod_revision,
        ..Default::default()
    })
}

/// Compares the copy, and what subscribers of different speeds make of it, with a model.
#[test]
fn the_copy_and_its_subscribers_follow_the_store() {
    let mut random = Random::seeded(1);
    let mut store = ReflectorStore::<KeyValue>::new(|pair| pair);
    let mut stored = BTreeMap::new();
    let mut good = BTreeMap::new();
    let mut subscribers =
        [1, 30, 2500].map(|interval| (interval, store.subscribe().0, BTreeMap::new()));

    for at in 1..=10_000 {
        let pair = pair((random.next() % 20).to_string(), at);
        let key = pair.key().clone();
        stored.insert(key.clone(), pair.clone());
        let op = match random.next() % 4 {
            0 => StagedChange::Invalid(DecodeError::new(pair, "nonsense")),
            1 => {
                stored.remove(&key);
                good.remove(&key);
                StagedChange::Delete(key)
            }
            _ => {
                good.insert(key, pair.clone());
                StagedChange::Put(pair)
            }
        };
        store.apply(vec![op], revision(at));

        let snapshot = store.snapshot();
        assert!(snapshot.iter().map(|pair| &**pair).eq(good.values()));
        let invalid = stored
            .values()
            .filter(|pair| good.get(pair.key()) != Some(pair));
        assert!(snapshot.invalid().iter().map(DecodeError::pair).eq(invalid));
        assert!(store.has_same_revisions(&Vec::from_iter(stored.values().cloned())));

        for (_, id, has) in subscribers
            .iter_mut()
            .filter(|(interval, ..)| at % *interval == 0)
        {
            if let Poll::Ready(changed) = store.poll_take(*id, &Context::from_waker(Waker::noop()))
            {
                for (key, value) in changed.unwrap() {
                    assert_ne!(
                        has.remove(&key).as_ref(),
                        value.as_deref(),
                        "{key:?} has not changed"
                    );
                    has.extend(value.map(|value| (key, (*value).clone())));
                }
            }
            assert_eq!(*has, good);
        }
    }
}

#[test]
fn ranges_select_the_keys_between_their_bounds() {
    let mut store = ReflectorStore::<KeyValue>::new(|pair| pair);
    store.apply(
        ["a", "b", "b/1", "c"]
            .map(|key| StagedChange::Put(pair(key, 1)))
            .into(),
        revision(1),
    );
    let keys = |range: (Bound<&str>, Bound<&str>)| {
        store
            .range::<&str>(&range)
            .map(|pair| pair.key_str().unwrap())
            .collect::<Vec<_>>()
            .join(" ")
    };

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
fn permission_errors_are_reported_until_they_are_resolved() {
    let now = tokio::time::Instant::now();
    let mut state = SyncState::new(now);
    assert!(
        state.blocking_error().is_none(),
        "the reflector has only just started"
    );
    for passes in [ErrorKind::Unavailable, ErrorKind::Busy] {
        state.interrupted(Some(Error::new(passes)), now);
        assert!(state.blocking_error().is_none());
    }

    let later = now + Duration::from_secs(5);
    state.failed(Error::new(ErrorKind::PermissionDenied), later);
    state.interrupted(None, later);
    assert_eq!(
        state.blocking_error().map(Error::kind),
        Some(ErrorKind::PermissionDenied)
    );
    assert_eq!(
        state.status(later).out_of_sync,
        Some(Duration::from_secs(5)),
        "since the first problem"
    );

    state.listed();
    assert!(state.blocking_error().is_none());
    assert!(state.status(later).last_error.is_some() && state.status(later).lists == 1);

    state.ended = Some(Error::closed());
    assert_eq!(
        state.blocking_error().map(Error::kind),
        Some(ErrorKind::Closed)
    );
}
