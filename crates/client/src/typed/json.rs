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
/// [`Collection::update`] and [`Collection::replace`] keep the fields of the stored value that the type doesn't have, at
/// any depth, so that an older version of a program doesn't erase what a newer one has written.
///
/// Such a field belongs to its object, and is removed with it. An object in a field or a map is identified by its name
/// there, as long as one of the known strings, numbers or booleans in it keeps its value.
/// An element of a list has no name, so it is identified by its value, and may move.
///
/// The write fails with [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if the owner of an unknown field is
/// uncertain:
///
/// - It disappears while another object appears. A changed element of a list looks like that, and a renamed entry of a map.
///   So does an inner object whose known values all change, even if it has only one.
/// - It takes over the value of another object that changes or appears, or the reverse, as in a swap.
/// - It is one of several equal elements, and their number changes.
///
/// Assigning another object looks like an edit if the two have a value in common, if one has no values, or if it is the
/// whole document. The new object then gets the unknown fields of the old one. Use [`Collection::put`] to discard them.
///
/// To avoid all of this, give the type a field `#[serde(flatten)] rest: serde_json::Map<String, serde_json::Value>`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Json;

impl<T: Serialize + DeserializeOwned> Codec<T> for Json {
    fn encode(&self, value: &T) -> Result<Bytes, BoxError> {
        Ok(serde_json::to_vec(value)?.into())
    }

    fn decode(&self, bytes: &[u8]) -> Result<T, BoxError> {
        Ok(serde_json::from_slice(bytes)?)
    }

    fn encode_over(&self, value: &T, stored: &[u8]) -> Result<Bytes, BoxError> {
        let reread = |text: &[u8]| serde_json::to_vec(&serde_json::from_slice::<T>(text).ok()?).ok();
        Ok(unknown::keep(stored, serde_json::to_vec(value)?, &reread)?.into())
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
