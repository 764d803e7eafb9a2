use parking_lot::Mutex;
use stentor_proto::{EtcdError, KeyInterval};
use stentor_watch::engine::Authority;

/// The source's decision about the watcher that is being created.
///
/// Requests reach the watch service one by one, and it creates a watcher before it takes the next request. So it asks
/// for the decision that was set just before.
#[derive(Debug, Default)]
pub(super) struct Decision(Mutex<Option<EtcdError>>);

impl Decision {
    /// Sets the reason to refuse the next watcher; `None` permits it.
    pub(super) fn set(&self, refusal: Option<EtcdError>) {
        *self.0.lock() = refusal;
    }
}

impl Authority for Decision {
    /// Never changes: the stream learns of later changes from its source.
    fn version(&self) -> u64 {
        0
    }

    fn check(&self, _: &KeyInterval) -> Result<(), EtcdError> {
        self.0.lock().map_or(Ok(()), Err)
    }
}
