use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::reason::BoxError;
use crate::typed::{Codec, Collection, round_trip};
use crate::{Client, IntoBytes};

/// JSON encoding of any type that implements the traits of serde; see [`Client::json`].
///
/// # Lossy updates
///
/// [`Collection::update`] and [`Collection::replace`] fail with [`LossyUpdate`](crate::ErrorKind::LossyUpdate) unless the
/// type writes back all that is stored. It doesn't if a field is unknown, skipped or read by an alias, if a variant becomes
/// the one marked `#[serde(other)]`, or if a number is rounded. Spelling, order and added fields don't matter.
///
/// To keep unknown fields, give each struct a place for them:
///
/// ```
/// #[derive(PartialEq, serde::Serialize, serde::Deserialize)]
/// struct Owner {
///     user: String,
///     #[serde(flatten)]
///     rest: serde_json::Map<String, serde_json::Value>,
/// }
/// ```
///
/// To accept the loss, use [`Collection::allow_lossy_updates`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Json;

impl<T: Serialize + DeserializeOwned> Codec<T> for Json {
    fn encode(&self, value: &T) -> Result<Bytes, BoxError> {
        Ok(serde_json::to_vec(value)?.into())
    }

    fn decode(&self, bytes: &[u8]) -> Result<T, BoxError> {
        Ok(serde_json::from_slice(bytes)?)
    }

    fn check_round_trip(&self, stored: &[u8], encoded: &[u8]) -> Result<(), BoxError> {
        Ok(round_trip::check(stored, encoded)?)
    }
}

impl Client {
    /// Returns the collection of the keys with a prefix, with values in JSON. The prefix usually ends with a slash.
    pub fn json<T>(&self, prefix: impl IntoBytes) -> Collection<T>
    where
        T: Serialize + DeserializeOwned + Send + Sync + 'static,
    {
        self.collection(prefix, Json)
    }
}
