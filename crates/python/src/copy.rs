//! The reflector behind a `stentor.Copy`. Python takes its changes and decodes them whenever the program reads.

use std::collections::{HashMap, VecDeque};
use std::future::ready;
use std::sync::Arc;

use futures_util::{FutureExt as _, StreamExt as _, stream};
use parking_lot::Mutex;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use stentor_client::{Bytes, Client, ErrorKind, KeyRange, KeyValue, Reflector, Subscription};
use tokio_util::task::AbortOnDropHandle;

use crate::arguments::{Data, Integer};
use crate::errors::Exception;
use crate::pairs::Pair;
use crate::runtime::{self, ProcessBound};
use crate::source::Source;

/// Number of versions of a key that are kept between two reads. If the newest can't be decoded, Python looks among the
/// others for the last good one. A guess: more than an operator's failed attempts in a row.
const MAX_VERSIONS: usize = 8;

/// The versions of each key that Python hasn't taken, newest first.
type Versions = HashMap<Bytes, VecDeque<Arc<KeyValue>>>;

/// A key, and its versions since it was last taken, newest first. A deleted key has none.
type TakenChange = (Py<PyBytes>, Vec<Pair>);

#[pyclass(frozen, name = "Reflector", module = "stentor._native")]
pub(crate) struct NativeReflector(ProcessBound<ReflectorState>);

struct ReflectorState {
    range: KeyRange,
    reflector: Reflector,
    untaken: Mutex<Subscription>,
    versions: Arc<Mutex<Versions>>,
    _collector: AbortOnDropHandle<()>,
}

impl NativeReflector {
    pub(crate) fn start(client: &Client, range: KeyRange) -> PyResult<NativeReflector> {
        let reflector = client.reflect(range.clone()).start();
        let versions = Arc::<Mutex<Versions>>::default();
        let collector = collect_versions(reflector.clone(), versions.clone());

        Ok(NativeReflector(ProcessBound::new(ReflectorState {
            range,
            untaken: Mutex::new(reflector.subscribe().1),
            reflector,
            versions,
            _collector: AbortOnDropHandle::new(runtime::handle()?.spawn(collector)),
        })))
    }
}

/// Notes each version as it arrives. A subscription that is read only now and then reports just the newest.
async fn collect_versions(reflector: Reflector, versions: Arc<Mutex<Versions>>) {
    let (_, mut changes) = reflector.subscribe();
    loop {
        let changed = match changes.changed().await {
            Ok(changed) => changed,
            Err(_) if reflector.status().ended => return,
            Err(_) => continue,
        };

        let mut versions = versions.lock();
        for (key, pair) in changed {
            match pair {
                Some(pair) => {
                    let of_key = versions.entry(key).or_default();
                    of_key.push_front(pair);
                    of_key.truncate(MAX_VERSIONS);
                }
                None => drop(versions.remove(&key)),
            }
        }
    }
}

/// Returns a pair, followed by those of the `noted` versions that it has replaced.
fn with_predecessors(pair: &KeyValue, noted: VecDeque<Arc<KeyValue>>) -> Vec<Pair> {
    let predecessors = noted.iter().map(Arc::as_ref).filter(|other| {
        other.create_revision() == pair.create_revision()
            && other.mod_revision() < pair.mod_revision()
    });
    [pair]
        .into_iter()
        .chain(predecessors)
        .cloned()
        .map(Pair)
        .collect()
}

#[pymethods]
impl NativeReflector {
    fn is_inherited(&self) -> bool {
        self.0.if_own().is_none()
    }

    fn covers(&self, key: Data) -> PyResult<bool> {
        Ok(self.0.get()?.range.contains(key.0))
    }

    /// Returns all keys as changes, or `None` until they have been listed. `take_changes` continues from here.
    fn take_all(&self, py: Python<'_>) -> PyResult<Option<Vec<TakenChange>>> {
        let state = self.0.get()?;
        if state.reflector.status().lists == 0 {
            return Ok(None);
        }

        let (snapshot, untaken) = state.reflector.subscribe();
        *state.untaken.lock() = untaken;
        let pairs = snapshot.iter().map(|pair| (pair.key(), Some(pair)));
        Ok(Some(state.convert(py, pairs)))
    }

    /// Returns what has changed since the last call, all of one revision.
    fn take_changes(&self, py: Python<'_>) -> PyResult<Vec<TakenChange>> {
        let state = self.0.get()?;
        // Errors are part of the status.
        let Some(Ok(changed)) = state.untaken.lock().changed().now_or_never() else {
            return Ok(Vec::new());
        };

        let pairs = changed.iter().map(|(key, pair)| (key, pair.as_ref()));
        Ok(state.convert(py, pairs))
    }

    /// Returns a stream that yields `None` whenever there may be something to take.
    fn signals(&self) -> PyResult<Source> {
        let reflector = self.0.get()?.reflector.clone();
        let changes = reflector.subscribe().1;

        let changes = stream::unfold(changes, async |mut changes| match changes.changed().await {
            Err(error) if error.kind() == ErrorKind::Closed => None,
            changed => Some((changed.map(drop), changes)),
        });

        // An empty first list is no change for the reflector, but it deletes the keys that a child has inherited.
        let listed = stream::once(async move { reflector.ready().await });
        let listed = listed.filter(|result| ready(result.is_ok()));
        Source::stream(stream::select(changes, listed))
    }

    /// Waits until the keys have been listed, and include a revision.
    fn wait(&self, revision: Integer) -> PyResult<Source> {
        let reflector = self.0.get()?.reflector.clone();
        let revision = revision.revision()?;
        Source::call(async move { reflector.wait_for(revision).await })
    }

    /// Returns the fields of a `CopyStatus`.
    fn status(&self) -> PyResult<(i64, Option<f64>, Option<Exception>, bool)> {
        let status = self.0.get()?.reflector.status();
        Ok((
            status.revision.get(),
            status.out_of_sync.map(|time| time.as_secs_f64()),
            status.last_error.map(Exception),
            status.ended,
        ))
    }
}

impl ReflectorState {
    fn convert<'a>(
        &self,
        py: Python<'_>,
        changes: impl Iterator<Item = (&'a Bytes, Option<&'a Arc<KeyValue>>)>,
    ) -> Vec<TakenChange> {
        // No lock may be held while objects are created; see `Source::poll`.
        let mut versions = std::mem::take(&mut *self.versions.lock());

        changes
            .map(|(key, pair)| {
                let noted = versions.remove(key).unwrap_or_default();
                let pairs = pair.map(|pair| with_predecessors(pair, noted));
                (PyBytes::new(py, key).unbind(), pairs.unwrap_or_default())
            })
            .collect()
    }
}
