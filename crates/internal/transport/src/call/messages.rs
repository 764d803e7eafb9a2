//! Assembles and decompresses the gRPC messages of requests, and limits their size.

use std::io::{self, Read as _};

use bytes::{Buf as _, Bytes};
use flate2::read::MultiGzDecoder;
use http::{HeaderMap, HeaderName};
use stentor_proto::grpc::framing::{self, PREFIX_BYTES, Prefix};
use tonic::Status;

use crate::call::status::message_too_large;

const ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");

/// Small messages that arrive together are passed on together, up to this number of bytes.
const BATCH_BYTES: usize = 4 << 10;

/// Assembles the messages of one request, which may arrive in pieces of any size.
#[derive(Debug)]
pub(crate) struct Messages {
    /// Maximum size of a message in bytes, both compressed and decompressed.
    limit: usize,
    encoding: Encoding,
    /// Received part of an incomplete message.
    partial: Vec<u8>,
    /// Received bytes that have not been looked at.
    rest: Bytes,
    /// Size of the buffer that `rest` is a part of.
    rest_capacity: usize,
    /// Size of the largest message that was passed on, unless it is small. The service keeps either the message or,
    /// for a stream, a buffer of that size.
    largest: usize,
}

/// Compression of the messages marked as compressed.
#[derive(Debug)]
enum Encoding {
    Identity,
    Gzip,
    Unknown(String),
}

/// Complete, decompressed messages with their prefixes.
#[derive(Debug)]
pub(crate) struct Complete {
    pub(crate) bytes: Bytes,
    pub(crate) count: u64,
}

impl Messages {
    /// Creates the state for a request with `headers`, whose messages have up to `limit` bytes. Removes the compression
    /// header, since services receive uncompressed messages.
    pub(crate) fn new(limit: usize, headers: &mut HeaderMap) -> Messages {
        let encoding = match headers.remove(ENCODING) {
            None => Encoding::Identity,
            Some(name) => match name.as_bytes() {
                b"identity" | b"" => Encoding::Identity,
                b"gzip" => Encoding::Gzip,
                other => Encoding::Unknown(String::from_utf8_lossy(other).into_owned()),
            },
        };
        Messages {
            limit,
            encoding,
            partial: Vec::new(),
            rest: Bytes::new(),
            rest_capacity: 0,
            largest: 0,
        }
    }

    /// Returns whether there are bytes that [`Messages::next`] has not returned.
    pub(crate) fn is_unfinished(&self) -> bool {
        !self.partial.is_empty() || !self.rest.is_empty()
    }

    /// Returns the memory in bytes that the messages take, here and in the service.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.partial.capacity() + self.rest_capacity + self.largest
    }

    /// Returns the size that the incomplete message will have, or 0 if that is unknown.
    pub(crate) fn announced_bytes(&self) -> usize {
        Prefix::read(&self.partial).map_or(0, |prefix| prefix.framed_length())
    }

    /// Adds the next bytes of the request, after [`Messages::next`] has returned `None`.
    pub(crate) fn push(&mut self, data: Bytes) {
        self.rest_capacity = data.len();
        self.rest = data;
    }

    /// Returns the next message, or a few small ones. Each is decompressed only when it is asked for.
    ///
    /// # Errors
    /// Fails if a message is too large or can't be decompressed.
    pub(crate) fn next(&mut self) -> Result<Option<Complete>, Status> {
        if self.rest.is_empty() {
            return Ok(None);
        }
        let complete = match self.batch() {
            Some(batch) => Some(batch),
            None => self.assemble()?.map(|bytes| Complete { bytes, count: 1 }),
        };
        if self.rest.is_empty() {
            // An empty slice would still keep its buffer in memory.
            self.push(Bytes::new());
        }
        if let Some(complete) = complete
            .as_ref()
            .filter(|complete| complete.bytes.len() > BATCH_BYTES)
        {
            self.largest = self.largest.max(complete.bytes.len());
        }
        Ok(complete)
    }

    /// Takes the plain messages at the start of `rest` that need no copy.
    fn batch(&mut self) -> Option<Complete> {
        let mut end = 0;
        let mut count = 0;
        while self.partial.is_empty()
            && let Some(rest @ [0, ..]) = self.rest.get(end..)
            && let Some(length) = framing::first_length(rest)
            && length - PREFIX_BYTES <= self.limit
            && (count == 0 || end + length <= BATCH_BYTES)
        {
            end += length;
            count += 1;
        }
        (count > 0).then(|| Complete {
            bytes: self.rest.split_to(end),
            count,
        })
    }

    /// Moves bytes from `rest` to the incomplete message, and returns it if that completes it.
    fn assemble(&mut self) -> Result<Option<Bytes>, Status> {
        self.fill(PREFIX_BYTES);
        let Some(prefix) = Prefix::read(&self.partial) else {
            return Ok(None);
        };
        if prefix.length > self.limit {
            return Err(message_too_large(prefix.length, self.limit));
        }
        self.fill(prefix.framed_length());
        if self.partial.len() < prefix.framed_length() {
            return Ok(None);
        }
        let framed = Bytes::from(std::mem::take(&mut self.partial));
        match prefix.flag {
            0 => Ok(Some(framed)),
            1 => self.decompress(&framing::unframe(framed)).map(Some),
            flag => Err(Status::internal(format!(
                "grpc: received unexpected payload format {flag}"
            ))),
        }
    }

    /// Moves bytes from `rest` to the incomplete message, until that has `length` bytes.
    fn fill(&mut self, length: usize) {
        let more = length
            .saturating_sub(self.partial.len())
            .min(self.rest.len());
        let needed = self.partial.len() + more;
        if needed > self.partial.capacity() {
            // The announced length is only an upper bound, since it costs the client nothing.
            let capacity = (self.partial.capacity() * 2).min(length).max(needed);
            self.partial.reserve_exact(capacity - self.partial.len());
        }
        self.partial
            .extend_from_slice(self.rest.get(..more).unwrap_or_default());
        self.rest.advance(more);
    }

    /// Decompresses a message, and returns it with its prefix.
    fn decompress(&self, body: &[u8]) -> Result<Bytes, Status> {
        match &self.encoding {
            Encoding::Gzip => {}
            Encoding::Identity => {
                return Err(Status::internal(
                    "grpc: compressed flag set with identity or empty encoding",
                ));
            }
            Encoding::Unknown(name) => {
                let text =
                    format!("grpc: Decompressor is not installed for grpc-encoding {name:?}");
                return Err(Status::unimplemented(text));
            }
        }
        let limit = self.limit;
        let mut decoder = MultiGzDecoder::new(body).take(limit as u64 + 1);
        let mut framed = Vec::new();
        let length = framing::append(&mut framed, |to| decoder.read_to_end(to)).map_err(
            |error: io::Error| {
                Status::internal(format!(
                    "grpc: failed to decompress the received message: {error}"
                ))
            },
        )?;
        if length > limit {
            let text =
                format!("grpc: received message after decompression larger than max {limit}");
            return Err(Status::resource_exhausted(text));
        }
        // Spare capacity would not be charged.
        Ok(framed.into_boxed_slice().into())
    }

    /// Frees what was received.
    pub(crate) fn clear(&mut self) {
        self.partial = Vec::new();
        self.push(Bytes::new());
    }
}
