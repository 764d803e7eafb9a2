//! The latest value of one key, in a channel of tokio.

use std::pin::Pin;
use std::sync::Arc;

use stentor_proto::debug_fields;
use tokio::sync::watch;

use crate::reason::BoxError;
use crate::reflector::builder::ReflectBuilder;
use crate::transport::runtime;
use crate::{Client, Entry, IntoBytes, KeyRange, KeyValue, Result};

/// Request for the latest value of a key; see [`Client::latest`]. Await it to read the current value. Without a server, this
/// waits indefinitely; use `tokio::time::timeout` to set a limit.
///
/// # Errors
/// Returns the errors of [`Reflector::ready`](crate::Reflector::ready), and [`InvalidValue`](crate::ErrorKind::InvalidValue) if the current value can't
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
    /// the key doesn't exist. It is kept up to date in the background, like a [`Reflector`](crate::Reflector), until all receivers are
    /// dropped.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// let limit = client.latest("/config/limit");
    /// let mut limit = limit.decode(|pair| pair.value_str().unwrap_or_default().parse::<u32>()).await?;
    /// println!("the limit is {}", limit.borrow().as_ref().map_or(100, |limit| *limit.value()));
    /// while limit.changed().await.is_ok() {
    ///     println!("it is now {}", limit.borrow_and_update().as_ref().map_or(100, |limit| *limit.value()));
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// With [`decode`](Latest::decode), the request fails if the current value is invalid, unless
    /// [`allow_invalid`](Latest::allow_invalid) is set. A later invalid value is logged, and the last good one remains.
    ///
    /// If the client is closed or reading is refused permanently, the receiver keeps the last value, and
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

    async fn start(self) -> Result<watch::Receiver<Option<Arc<V>>>> {
        runtime::current()?;
        let copy = self.copy.start();
        copy.ready().await?;
        let (now, mut changes) = copy.subscribe();
        if let Some(error) = now.invalid().first().filter(|_| !self.allow_invalid) {
            return Err(error.clone().into());
        }
        let (sender, receiver) = watch::channel(now.iter().next().cloned());
        copy.options().client.core.runtime().clone().spawn(async move {
            loop {
                tokio::select! {
                    () = sender.closed() => return,
                    changed = changes.changed() => match changed {
                        Ok(values) => drop(sender.send_replace(values.into_values().next().flatten())),
                        Err(_) => return,
                    }
                }
            }
        });
        Ok(receiver)
    }
}

impl<V: Send + Sync + 'static> IntoFuture for Latest<V> {
    type Output = Result<watch::Receiver<Option<Arc<V>>>>;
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
