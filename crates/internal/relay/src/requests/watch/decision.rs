use parking_lot::Mutex;
use stentor_proto::{EtcdError, KeyInterval};
use stentor_watch::engine::Authority;

/// The source's decision about the watcher that is being created.
///
/// One value is enough: requests reach the watch service one by one, and the service creates each watcher before it
/// takes the next request.
#[derive(Debug, Default)]
pub(super) struct WatchPermission(Mutex<Option<EtcdError>>);

impl WatchPermission {
    /// Sets the reason to refuse the next watcher; `None` permits it.
    pub(super) fn set(&self, refusal: Option<EtcdError>) {
        *self.0.lock() = refusal;
    }
}

impl Authority for WatchPermission {
    /// Never changes: the stream learns of changed permissions through its `RelaySource` instead.
    fn version(&self) -> u64 {
        0
    }

    fn check(&self, _: &KeyInterval) -> Result<(), EtcdError> {
        match *self.0.lock() {
            Some(refusal) => Err(refusal),
            None => Ok(()),
        }
    }
}
