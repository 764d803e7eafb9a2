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
/// use bytes::Bytes;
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

    /// Checks that `T` knows every field of a stored value that is about to be updated. By default nothing is checked, so
    /// an update drops whatever [`decode`](Self::decode) ignores.
    ///
    /// # Errors
    /// Returns an error that names a field which would be lost.
    fn check_known(&self, _stored: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }
}
