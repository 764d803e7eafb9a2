use std::sync::Arc;

use parking_lot::Mutex;

use crate::Error;

/// A callback for damage.
pub(crate) type Listener = Arc<dyn Fn(&Error) + Send + Sync>;

/// Records the first damage that a read or background work finds in an engine, and reports it to
/// [`Store::on_damage`](crate::Store::on_damage). Clones share their state.
#[derive(Clone, Default)]
pub struct DamageSignal(Arc<Mutex<DamageState>>);

#[derive(Default)]
struct DamageState {
    first: Option<Error>,
    listener: Option<Listener>,
}

impl DamageSignal {
    /// Records an error and calls the listener, if the error [is damage](Error::is_damage) and none was found before.
    #[cold]
    pub fn raise(&self, error: &Error) {
        let mut state = self.0.lock();
        if !error.is_damage() || state.first.is_some() {
            return;
        }

        state.first = Some(error.clone());
        let listener = state.listener.clone();
        drop(state);

        if let Some(listener) = listener {
            listener(error);
        }
    }

    /// Replaces the listener, and returns the previous one. The new one is called at once if damage was found already.
    pub(crate) fn set_listener(&self, listener: Option<Listener>) -> Option<Listener> {
        let mut state = self.0.lock();
        let previous = std::mem::replace(&mut state.listener, listener.clone());
        let first = state.first.clone();
        drop(state);

        if let Some(listener) = listener
            && let Some(error) = first
        {
            listener(&error);
        }
        previous
    }
}
