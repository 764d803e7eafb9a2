use std::error::Error;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::Client;
use crate::keyspace::IntoBytes;
use crate::typed::codec::Codec;
use crate::typed::collection::Collection;

/// JSON encoding of any type that implements the traits of serde; see [`Client::json`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Json;

impl<T: Serialize + DeserializeOwned> Codec<T> for Json {
    fn encode(&self, value: &T) -> Result<Bytes, Box<dyn Error + Send + Sync>> {
        Ok(serde_json::to_vec(value)?.into())
    }

    fn decode(&self, bytes: &[u8]) -> Result<T, Box<dyn Error + Send + Sync>> {
        Ok(serde_json::from_slice(bytes)?)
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
