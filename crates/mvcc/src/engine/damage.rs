use std::sync::Arc;

use parking_lot::Mutex;

use crate::Error;

/// A function that is told about damage.
pub(crate) type Listener = Arc<dyn Fn(&Error) + Send + Sync>;

/// Keeps the first damage that is found in an engine, by whichever read or background work, and passes it on to
/// [`Store::on_damage`](crate::Store::on_damage). Clones share it.
#[derive(Clone, Default)]
pub struct DamageSignal(Arc<Mutex<Found>>);

#[derive(Default)]
struct Found {
    first: Option<Error>,
    listener: Option<Listener>,
}

impl DamageSignal {
    /// Records an error if it [is damage](Error::is_damage), and the first one.
    #[cold]
    pub fn raise(&self, error: &Error) {
        let mut found = self.0.lock();
        if error.is_damage() && found.first.is_none() {
            found.first = Some(error.clone());
            let listener = found.listener.clone();
            drop(found);
            listener.inspect(|listener| listener(error));
        }
    }

    /// Replaces the listener, and returns the previous one. It is called at once if damage was found already.
    pub(crate) fn set_listener(&self, listener: Option<Listener>) -> Option<Listener> {
        let mut found = self.0.lock();
        let previous = std::mem::replace(&mut found.listener, listener.clone());
        let first = found.first.clone();
        drop(found);
        if let Some((listener, error)) = listener.zip(first) {
            listener(&error);
        }
        previous
    }
}
