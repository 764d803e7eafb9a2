//! Assembles and decompresses the gRPC messages of requests, and limits their size.

use std::io::{self, Read as _};
use std::sync::Arc;

use bytes::Bytes;
use flate2::read::MultiGzDecoder;
use http::HeaderMap;
use prometheus_client::metrics::gauge::Gauge;
use stentor_grpc::framing::{self, PREFIX_BYTES, Prefix};
use tonic::Status;

use crate::call::status::message_too_large;
use crate::state::ConnectionState;

/// Memory for incomplete messages of all connections together, in bytes. At least eight messages of the maximum size
/// must fit, so a high limit for messages increases it.
const UNFINISHED_BYTES: usize = 256 << 20;
const ENCODING: &str = "grpc-encoding";

/// Limits common to all requests of a server.
#[derive(Clone, Debug)]
pub(crate) struct MessageLimits {
    /// Maximum size of a message in bytes, both compressed and decompressed.
    message: usize,
    /// Memory used by incomplete messages, in bytes.
    unfinished: Gauge,
    pub(crate) max_unfinished: usize,
}

impl MessageLimits {
    /// Creates limits for messages of up to `message` bytes. `unfinished` measures the memory of incomplete messages.
    pub(crate) fn new(message: usize, unfinished: Gauge) -> MessageLimits {
        MessageLimits { message, unfinished, max_unfinished: UNFINISHED_BYTES.max(message.saturating_mul(8)) }
    }
}

/// Assembles the messages of one request, which may arrive in pieces of any size.
#[derive(Debug)]
pub(crate) struct Messages {
    limits: MessageLimits,
    encoding: Encoding,
    /// Received part of an incomplete message.
    partial: Vec<u8>,
    share: Share,
}

/// Compression of the messages marked as compressed.
#[derive(Debug)]
enum Encoding {
    Identity,
    Gzip,
    Unknown(String),
}

/// Complete, decompressed messages with their prefixes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Complete {
    pub(crate) bytes: Bytes,
    pub(crate) count: u64,
}

impl Messages {
    /// Creates the state for a request with `headers`. Removes the compression header, since services receive
    /// uncompressed messages.
    pub(crate) fn new(limits: MessageLimits, connection: Arc<ConnectionState>, headers: &mut HeaderMap) -> Messages {
        let encoding = match headers.remove(ENCODING) {
            None => Encoding::Identity,
            Some(name) => match name.as_bytes() {
                b"identity" | b"" => Encoding::Identity,
                b"gzip" => Encoding::Gzip,
                other => Encoding::Unknown(String::from_utf8_lossy(other).into_owned()),
            },
        };
        let share = Share { bytes: 0, connection, unfinished: limits.unfinished.clone() };
        Messages { limits, encoding, partial: Vec::new(), share }
    }

    /// Returns whether there is an incomplete message.
    pub(crate) fn is_unfinished(&self) -> bool {
        !self.partial.is_empty()
    }

    /// Processes the next bytes of the request, and returns the messages that they complete.
    ///
    /// # Errors
    /// Fails if a message is too large or can't be decompressed, or if the connection's incomplete messages use too
    /// much memory.
    pub(crate) fn push(&mut self, data: Bytes) -> Result<Complete, Status> {
        let mut bytes = if self.partial.is_empty() {
            data
        } else {
            self.append(&data)?;
            if self.first_length(&self.partial)?.is_none_or(|length| length > self.partial.len()) {
                return Ok(Complete::default());
            }
            Bytes::from(std::mem::take(&mut self.partial))
        };
        let (mut end, mut count, mut is_compressed) = (0, 0, false);
        while let Some(rest) = bytes.get(end..)
            && let Some(length) = self.first_length(rest)?
            && length <= rest.len()
        {
            is_compressed |= rest.first() != Some(&0);
            (end, count) = (end + length, count + 1);
        }
        // Copies the rest, since a slice would keep the whole buffer in memory.
        self.partial = bytes.split_off(end).to_vec();
        self.share.resize(self.partial.capacity(), self.limits.max_unfinished)?;
        Ok(Complete { bytes: if is_compressed { self.decompress(&bytes)? } else { bytes }, count })
    }

    fn append(&mut self, data: &[u8]) -> Result<(), Status> {
        let needed = self.partial.len() + data.len();
        if needed > self.partial.capacity() {
            // Doubles the capacity, up to the size of the message.
            let whole = self.first_length(&self.partial)?.unwrap_or(0);
            let capacity = (self.partial.capacity() * 2).min(whole).max(needed);
            self.share.resize(capacity, self.limits.max_unfinished)?;
            self.partial.reserve_exact(capacity - self.partial.len());
        }
        self.partial.extend_from_slice(data);
        Ok(())
    }

    /// Returns the length of the first message in `bytes` including its prefix, or `None` if the prefix is incomplete.
    fn first_length(&self, bytes: &[u8]) -> Result<Option<usize>, Status> {
        let Some(prefix) = Prefix::read(bytes) else { return Ok(None) };
        if prefix.length > self.limits.message {
            return Err(message_too_large(prefix.length, self.limits.message));
        }
        Ok(Some(prefix.framed_length()))
    }

    fn decompress(&self, mut messages: &[u8]) -> Result<Bytes, Status> {
        let mut all = Vec::new();
        while let Some(length) = self.first_length(messages)?
            && let Some((framed, rest)) = messages.split_at_checked(length)
            && let Some((prefix, body)) = framed.split_first_chunk::<PREFIX_BYTES>()
        {
            match Prefix::decode(prefix).flag {
                0 => all.extend_from_slice(framed),
                1 => self.decompress_one(body, &mut all)?,
                flag => return Err(Status::internal(format!("grpc: received unexpected payload format {flag}"))),
            }
            messages = rest;
        }
        Ok(all.into())
    }

    /// Decompresses a message and appends it, with its prefix.
    fn decompress_one(&self, body: &[u8], to: &mut Vec<u8>) -> Result<(), Status> {
        match &self.encoding {
            Encoding::Gzip => {}
            Encoding::Identity => {
                return Err(Status::internal("grpc: compressed flag set with identity or empty encoding"));
            }
            Encoding::Unknown(name) => {
                let text = format!("grpc: Decompressor is not installed for grpc-encoding {name:?}");
                return Err(Status::unimplemented(text));
            }
        }
        let limit = self.limits.message;
        let mut decoder = MultiGzDecoder::new(body).take(limit as u64 + 1);
        let length = framing::append(to, |to| decoder.read_to_end(to)).map_err(|error: io::Error| {
            Status::internal(format!("grpc: failed to decompress the received message: {error}"))
        })?;
        if length > limit {
            let text = format!("grpc: received message after decompression larger than max {limit}");
            return Err(Status::resource_exhausted(text));
        }
        Ok(())
    }
}

/// Memory used by an incomplete message, counted towards the limit for all connections.
///
/// A connection may use at most as much memory as remains free. A single connection can therefore use half of the
/// memory. Several connections share it evenly, and the same amount remains free for the next one.
#[derive(Debug)]
struct Share {
    bytes: usize,
    connection: Arc<ConnectionState>,
    unfinished: Gauge,
}

impl Share {
    /// Changes the amount of memory in use.
    fn resize(&mut self, bytes: usize, max: usize) -> Result<(), Status> {
        let more = bytes as i64 - self.bytes as i64;
        if more == 0 {
            return Ok(());
        }
        let of_all = self.unfinished.inc_by(more) + more;
        let of_connection = self.connection.add_unfinished(more);
        self.bytes = bytes;
        if more > 0 && of_connection > max as i64 - of_all {
            return Err(Status::resource_exhausted(
                "stentor: too many partially received requests on this connection: send fewer large requests at the \
                 same time",
            ));
        }
        Ok(())
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        // Releasing memory can't fail.
        let _ = self.resize(0, 0);
    }
}
