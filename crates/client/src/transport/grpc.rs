//! One attempt of a unary gRPC call.
//!
//! The generated stubs compile the whole call again for each method, in each crate that uses it. Here only the encoder
//! and the decoder depend on the method. The few streaming methods do use their [stubs](stub).

use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use futures_core::future::BoxFuture;
use http::uri::PathAndQuery;
use prost::Message;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};

use crate::fault::NOT_READY;
use crate::transport::connection::Tracked;
use crate::transport::methods::Unary;

/// etcd's responses have no size limit, so the client accepts any size.
pub(crate) const NO_LIMIT: usize = usize::MAX;

/// Makes the generated stub of a service over a channel.
macro_rules! stub {
    ($stub:ty, $channel:expr) => {
        <$stub>::new($channel).max_decoding_message_size($crate::transport::NO_LIMIT)
    };
}
pub(crate) use stub;

/// Asks a member without a leader to refuse or end the call. A stream would otherwise stay open without delivering
/// anything.
pub(crate) fn require_leader<T>(request: &mut Request<T>) {
    request
        .metadata_mut()
        .insert("hasleader", MetadataValue::from_static("true"));
}

/// Asks a member of Stentor to send a snapshot only if it has all acknowledged writes.
#[cfg(any(feature = "backup", feature = "raw"))]
pub(crate) fn require_current<T>(request: &mut Request<T>) {
    let key = stentor_proto::grpc::CURRENT_METADATA;
    request
        .metadata_mut()
        .insert(key, MetadataValue::from_static("true"));
}

/// Sends a request with the given metadata, and decodes the response.
pub(crate) async fn unary<Q: Unary>(
    channel: Tracked,
    metadata: Request<()>,
    request: Arc<Q>,
) -> Result<Q::Response, Status> {
    decode(exchange(channel, Q::PATH, metadata, request, NO_LIMIT).await?)
}

/// Decodes the response of an [`exchange`].
pub(crate) fn decode<A: Message + Default>(response: Bytes) -> Result<A, Status> {
    A::decode(response).map_err(|error| Status::internal(error.to_string()))
}

/// Sends a request to the method with this path, and returns the encoded response.
pub(crate) fn exchange(
    channel: Tracked,
    path: &'static str,
    metadata: Request<()>,
    request: Arc<dyn AnyRequest>,
    max_response_bytes: usize,
) -> BoxFuture<'static, Result<Bytes, Status>> {
    Box::pin(async move {
        let mut grpc = Grpc::new(channel).max_decoding_message_size(max_response_bytes);
        grpc.ready()
            .await
            .map_err(|error| Status::unknown(format!("{NOT_READY}: {error}")))?;

        let path = PathAndQuery::from_static(path);
        let response = grpc
            .unary(metadata.map(|()| request), path, AnyCodec)
            .await?;
        Ok(response.into_inner())
    })
}

/// A request of any method.
pub(crate) trait AnyRequest: Send + Sync {
    fn write(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), prost::EncodeError>;
}

impl<Q: Message> AnyRequest for Q {
    fn write(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), prost::EncodeError> {
        self.encode(buffer)
    }
}

/// Encodes any request, and leaves responses encoded.
struct AnyCodec;

impl Codec for AnyCodec {
    type Encode = Arc<dyn AnyRequest>;
    type Decode = Bytes;
    type Encoder = AnyCodec;
    type Decoder = AnyCodec;

    fn encoder(&mut self) -> AnyCodec {
        AnyCodec
    }

    fn decoder(&mut self) -> AnyCodec {
        AnyCodec
    }
}

impl Encoder for AnyCodec {
    type Item = Arc<dyn AnyRequest>;
    type Error = Status;

    fn encode(&mut self, request: Self::Item, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        request
            .write(buffer)
            .map_err(|error| Status::internal(error.to_string()))
    }
}

impl Decoder for AnyCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
