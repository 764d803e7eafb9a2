use bytes::Bytes;

use crate::reason::BoxError;

/// Encoding of the values of a [`Collection`](crate::typed::Collection).
///
/// The feature `json` provides `Json`. Other encodings take a few lines, for example Protocol
/// Buffers:
///
/// ```no_run
/// use std::error::Error;
///
/// use stentor_client::Bytes;
/// use stentor_client::typed::Codec;
///
/// struct Protobuf;
///
/// impl<T: prost::Message + Default> Codec<T> for Protobuf {
///     fn encode(&self, value: &T) -> Result<Bytes, Box<dyn Error + Send + Sync>> {
///         Ok(value.encode_to_vec().into())
///     }
///
///     fn decode(&self, bytes: &[u8]) -> Result<T, Box<dyn Error + Send + Sync>> {
///         Ok(T::decode(bytes)?)
///     }
/// }
///
/// # #[derive(Clone, PartialEq, prost::Message)]
/// # struct Job {
/// #     #[prost(string, tag = "1")]
/// #     command: String,
/// # }
/// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
/// let jobs = client.collection::<Job>("/jobs/", Protobuf);
/// jobs.put("backup", &Job { command: "tar".to_owned() }).await?;
/// # Ok(())
/// # }
/// ```
pub trait Codec<T>: Send + Sync + 'static {
    /// Encodes a value.
    ///
    /// # Errors
    /// Returns an error for values that the encoding can't represent.
    fn encode(&self, value: &T) -> Result<Bytes, BoxError>;

    /// Decodes a value.
    ///
    /// # Errors
    /// Returns an error for invalid data.
    fn decode(&self, bytes: &[u8]) -> Result<T, BoxError>;

    /// Checks that an update loses nothing of a stored value. It is called if decoding and encoding `stored` has resulted
    /// in other bytes, `encoded`.
    ///
    /// By default, only the order of the bytes may differ, as it does for hash maps. Override this if the encoding can
    /// spell a value in several ways, or adds fields with defaults.
    ///
    /// # Errors
    /// Returns an error that says what is lost or changed.
    fn check_round_trip(&self, stored: &[u8], encoded: &[u8]) -> Result<(), BoxError> {
        if has_same_bytes(stored, encoded) {
            Ok(())
        } else {
            Err("the codec writes it back with other bytes".into())
        }
    }
}

/// Returns whether two encodings differ only in the order of their bytes.
pub(super) fn has_same_bytes(one: &[u8], other: &[u8]) -> bool {
    let mut one = one.to_vec();
    let mut other = other.to_vec();
    one.sort_unstable();
    other.sort_unstable();
    one == other
}
