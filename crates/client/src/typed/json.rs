use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::reason::BoxError;
use crate::typed::{Codec, Collection, unknown};
use crate::{Client, IntoBytes};

/// JSON encoding of any type that implements the traits of serde; see [`Client::json`].
///
/// # Unknown fields
///
/// An older version of a program must not erase what a newer one has written. So [`Collection::update`] and
/// [`Collection::replace`] fail with [`UnknownField`](crate::ErrorKind::UnknownField) if the stored value has a field, at
/// any depth, that the type doesn't know. To keep such fields, give each struct a place for them:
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
/// To discard them, use [`Collection::dropping_unknown_fields`].
///
/// The value is decoded once more for each field that the type doesn't write back, such as an alias. If that adds up to
/// more than 256 MiB, the write fails in the same way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Json;

impl<T: Serialize + DeserializeOwned> Codec<T> for Json {
    fn encode(&self, value: &T) -> Result<Bytes, BoxError> {
        Ok(serde_json::to_vec(value)?.into())
    }

    fn decode(&self, bytes: &[u8]) -> Result<T, BoxError> {
        Ok(serde_json::from_slice(bytes)?)
    }

    fn check_known(&self, stored: &[u8]) -> Result<(), BoxError> {
        let reread = |text: &[u8]| serde_json::to_string(&serde_json::from_slice::<T>(text)?);
        Ok(unknown::check(stored, &reread, unknown::BUDGET_BYTES)?)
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
