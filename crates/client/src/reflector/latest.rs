//! The latest value of one key, in a tokio watch channel.

use std::pin::Pin;
use std::sync::Arc;

use stentor_conventions::debug_fields;
use tokio::sync::watch;

use crate::reason::BoxError;
use crate::reflector::builder::ReflectBuilder;
use crate::transport::runtime;
use crate::{Client, Entry, ErrorKind, IntoBytes, KeyRange, KeyValue, Reflector, Result};

/// Request for the latest value of a key; see [`Client::latest`]. Await it to read the current value. Without a server, this
/// waits indefinitely; use `tokio::time::timeout` to set a limit.
///
/// # Errors
/// Returns the errors of [`Reflector::ready`], and [`InvalidValue`](crate::ErrorKind::InvalidValue) if the current value can't
/// be decoded. To start nevertheless, use [`allow_invalid`](Self::allow_invalid).
///
/// # Cancel safety
/// Dropping the future cancels the request, which has no side effects.
#[must_use = "nothing happens until it is awaited"]
pub struct Latest<V = KeyValue> {
    copy: ReflectBuilder<V>,
    allow_invalid: bool,
}

impl Client {
    /// Tracks the value of a key. The returned [`Receiver`](watch::Receiver) contains the latest value, or `None` while
    /// the key doesn't exist. It is kept up to date in the background, like a [`Reflector`], until all receivers are
    /// dropped.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// let limit = client.latest("/config/limit");
    /// let mut limit = limit.decode(|pair| pair.value_str().unwrap_or_default().parse::<u32>()).await?;
    /// println!("the limit is {}", limit.borrow().clone()?.map_or(100, |limit| *limit.value()));
    /// while limit.changed().await.is_ok() {
    ///     println!("it is now {}", limit.borrow_and_update().clone()?.map_or(100, |limit| *limit.value()));
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// With [`decode`](Latest::decode), the request fails if the current value is invalid, unless
    /// [`allow_invalid`](Latest::allow_invalid) is set. A later invalid value is logged, and the last good one remains.
    ///
    /// The receiver keeps the last value during an outage. An error that [needs an operator](crate#errors-in-the-background)
    /// takes its place until the key can be read again. If the client is closed, the value remains, and
    /// [`changed`](watch::Receiver::changed) returns an error.
    pub fn latest(&self, key: impl IntoBytes) -> Latest {
        Latest {
            copy: self.reflect(KeyRange::key(key)),
            allow_invalid: false,
        }
    }
}

impl<V: Send + Sync + 'static> Latest<V> {
    /// Decodes the value. If a later value can't be decoded, the receiver keeps the last good one, and the error is
    /// logged; see [`ReflectBuilder::decode`].
    pub fn decode<T, E, F>(self, decode: F) -> Latest<Entry<T>>
    where
        T: Send + Sync + 'static,
        E: Into<BoxError>,
        F: Fn(&KeyValue) -> std::result::Result<T, E> + Send + Sync + 'static,
    {
        Latest {
            copy: self.copy.decode(decode),
            allow_invalid: self.allow_invalid,
        }
    }

    /// Starts even if the current value can't be decoded. The error is logged, and the receiver contains `None` until the
    /// value is corrected, as for a missing key.
    pub fn allow_invalid(mut self) -> Self {
        self.allow_invalid = true;
        self
    }

    async fn start(self) -> Result<watch::Receiver<Result<Option<Arc<V>>>>> {
        runtime::current()?;
        let copy = self.copy.start();
        copy.ready().await?;

        let snapshot = copy.snapshot();
        if !self.allow_invalid
            && let Some(error) = snapshot.invalid().first()
        {
            return Err(error.clone().into());
        }

        let (sender, receiver) = watch::channel(Ok(snapshot.iter().next().cloned()));
        let runtime = copy.options().client.core.runtime().clone();
        runtime.spawn(async move {
            tokio::select! {
                () = sender.closed() => {}
                () = forward_changes(&copy, &sender) => {}
            }
        });
        Ok(receiver)
    }
}

type LatestValue<V> = Result<Option<Arc<V>>>;

/// Keeps a channel up to date until the copy has ended.
async fn forward_changes<V>(copy: &Reflector<V>, sender: &watch::Sender<LatestValue<V>>) {
    loop {
        let sent = sender.borrow().clone();
        let next_value = copy.shared().wait_for_some(|state| {
            let current = match state.blocking_error() {
                Some(error) if error.kind() != ErrorKind::Closed => Err(error.clone()),
                _ => Ok(copy.snapshot().iter().next().cloned()),
            };
            let ends_wait = state.ended.is_some() || !is_same(&current, &sent);
            ends_wait.then_some(current)
        });

        let current = next_value.await;
        if is_same(&current, &sent) {
            // The wait ended without a change, so the reflector has ended.
            return;
        }
        if sender.send(current).is_err() {
            return;
        }
    }
}

fn is_same<V>(one: &LatestValue<V>, other: &LatestValue<V>) -> bool {
    match (one, other) {
        (Ok(one), Ok(other)) => one.as_ref().map(Arc::as_ptr) == other.as_ref().map(Arc::as_ptr),
        (Err(one), Err(other)) => one.kind() == other.kind(),
        _ => false,
    }
}

impl<V: Send + Sync + 'static> IntoFuture for Latest<V> {
    type Output = Result<watch::Receiver<Result<Option<Arc<V>>>>>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.start())
    }
}

impl<V> Clone for Latest<V> {
    fn clone(&self) -> Self {
        Latest {
            copy: self.copy.clone(),
            allow_invalid: self.allow_invalid,
        }
    }
}

debug_fields!(Latest<V> { copy, allow_invalid });
