use std::sync::Arc;

use stentor_conventions::debug_fields;

use crate::reason::BoxError;
use crate::{Client, DecodeError, Entry, KeyRange, KeyValue, Reflector};

/// Options of a [`Reflector`]; see [`Client::reflect`].
#[must_use = "nothing is copied until it is started"]
pub struct ReflectBuilder<V = KeyValue> {
    pub(super) client: Client,
    pub(super) range: KeyRange,
    pub(super) decode: Arc<dyn Fn(KeyValue) -> Result<V, DecodeError> + Send + Sync>,
    /// Returns the pair from which a value was decoded.
    pub(super) pair: fn(&V) -> &KeyValue,
}

impl Client {
    /// Maintains an in-memory copy of a range of keys. It survives reconnects, membership changes, compaction, and a
    /// restore of the store from a backup.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// use stentor_client::KeyRange;
    ///
    /// let services = client.reflect(KeyRange::prefix("/svc/")).start();
    /// services.ready().await?;
    /// println!("{:?}", services.get("/svc/a"));
    ///
    /// // Reads its own write.
    /// let written = client.put("/svc/b", "10.0.0.2:80").await?;
    /// services.wait_for(written).await?;
    /// assert!(services.get("/svc/b").is_some());
    ///
    /// let (existing, mut changes) = services.subscribe();
    /// println!("{} services as of revision {}", existing.len(), existing.revision());
    /// loop {
    ///     for (key, service) in changes.changed().await? {
    ///         println!("{key:?} is now {service:?}");
    ///     }
    /// }
    /// # }
    /// ```
    pub fn reflect(&self, range: KeyRange) -> ReflectBuilder {
        ReflectBuilder {
            client: self.clone(),
            range,
            decode: Arc::new(Ok),
            pair: |pair| pair,
        }
    }
}

impl<V: Send + Sync + 'static> ReflectBuilder<V> {
    /// Decodes values and stores the result beside each pair, as an [`Entry<T>`](Entry).
    ///
    /// If a new value can't be decoded, the copy keeps the last good value of the key, so that a typo doesn't look like
    /// a deletion. The error is logged, and
    /// [`invalid`](Reflector::invalid) returns the errors. A key that never had a valid value is not in the copy,
    /// although it exists: a program that cleans up after deleted keys when it starts should also check
    /// [`Snapshot::invalid`](crate::Snapshot::invalid).
    ///
    /// The function runs once per change, in the task of the reflector. It should not block. A panic counts as an
    /// error.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// use stentor_client::KeyRange;
    ///
    /// let limits = client.reflect(KeyRange::prefix("/limit/"));
    /// let limits = limits.decode(|pair| pair.value_str().unwrap_or_default().parse::<u32>()).start();
    /// limits.ready().await?;
    /// let max_connections = limits.get("/limit/connections").map_or(100, |limit| *limit.value());
    /// # let _ = max_connections;
    /// # Ok(())
    /// # }
    /// ```
    pub fn decode<T, E, F>(self, decode: F) -> ReflectBuilder<Entry<T>>
    where
        T: Send + Sync + 'static,
        E: Into<BoxError>,
        F: Fn(&KeyValue) -> Result<T, E> + Send + Sync + 'static,
    {
        ReflectBuilder {
            client: self.client,
            range: self.range,
            decode: Arc::new(move |pair| {
                Entry::decode(pair, |pair| decode(pair).map_err(Into::into))
            }),
            pair: Entry::pair,
        }
    }

    /// Starts the reflector on the client's runtime.
    pub fn start(self) -> Reflector<V> {
        Reflector::start(self)
    }
}

impl<V> Clone for ReflectBuilder<V> {
    fn clone(&self) -> Self {
        ReflectBuilder {
            client: self.client.clone(),
            range: self.range.clone(),
            decode: self.decode.clone(),
            ..*self
        }
    }
}

debug_fields!(ReflectBuilder<V> { range });
