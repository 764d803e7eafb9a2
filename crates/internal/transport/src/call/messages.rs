//! Assembles and decompresses the gRPC messages of requests, and limits their size.

use std::io::{self, Read as _};

use bytes::{Buf as _, Bytes};
use flate2::read::MultiGzDecoder;
use http::{HeaderMap, HeaderName};
use stentor_proto::grpc::framing::{self, PREFIX_BYTES, Prefix};
use tonic::Status;

use crate::status::message_too_large;

const ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");

/// Small messages that arrive together are passed on together, up to this number of bytes.
const BATCH_BYTES: usize = 4 << 10;

/// Assembles the messages of one request, which may arrive in pieces of any size.
#[derive(Debug)]
pub(crate) struct MessageAssembler {
    /// Maximum size of a message in bytes, both compressed and decompressed.
    limit: usize,
    encoding: Encoding,
    /// Received part of an incomplete message.
    partial: Vec<u8>,
    /// Received bytes that have not been looked at.
    unparsed: Bytes,
    /// Size of the buffer that `unparsed` is a part of.
    unparsed_capacity: usize,
    /// Size of the largest message so far; small ones don't count. It stays charged because the service keeps either
    /// the message or, for a stream, a buffer of that size.
    largest_message_bytes: usize,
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
pub(crate) struct CompleteMessages {
    pub(crate) bytes: Bytes,
    pub(crate) count: u64,
}

impl MessageAssembler {
    /// Creates the state for a request with `headers`, whose messages have up to `limit` bytes. Removes the compression
    /// header, since services receive uncompressed messages.
    pub(crate) fn new(limit: usize, headers: &mut HeaderMap) -> MessageAssembler {
        let encoding = match headers.remove(ENCODING) {
            None => Encoding::Identity,
            Some(name) => match name.as_bytes() {
                b"identity" | b"" => Encoding::Identity,
                b"gzip" => Encoding::Gzip,
                other => Encoding::Unknown(String::from_utf8_lossy(other).into_owned()),
            },
        };

        MessageAssembler {
            limit,
            encoding,
            partial: Vec::new(),
            unparsed: Bytes::new(),
            unparsed_capacity: 0,
            largest_message_bytes: 0,
        }
    }

    /// Returns whether there are bytes that [`MessageAssembler::next`] has not returned.
    pub(crate) fn is_unfinished(&self) -> bool {
        !self.partial.is_empty() || !self.unparsed.is_empty()
    }

    /// Returns the memory in bytes that the messages take, here and in the service.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.partial.capacity() + self.unparsed_capacity + self.largest_message_bytes
    }

    /// Returns the size that the incomplete message will have, or 0 if that is unknown.
    pub(crate) fn announced_bytes(&self) -> usize {
        Prefix::read(&self.partial).map_or(0, |prefix| prefix.framed_length())
    }

    /// Adds the next bytes of the request, after [`MessageAssembler::next`] has returned `None`.
    pub(crate) fn push(&mut self, data: Bytes) {
        self.unparsed_capacity = data.len();
        self.unparsed = data;
    }

    /// Returns the next message, or a few small ones. Each is decompressed only when it is asked for.
    ///
    /// # Errors
    /// Fails if a message is too large or can't be decompressed.
    pub(crate) fn next(&mut self) -> Result<Option<CompleteMessages>, Status> {
        if self.unparsed.is_empty() {
            return Ok(None);
        }

        let complete = match self.take_batch() {
            Some(batch) => Some(batch),
            None => self
                .assemble()?
                .map(|bytes| CompleteMessages { bytes, count: 1 }),
        };

        if self.unparsed.is_empty() {
            // An empty slice would still keep its buffer in memory.
            self.push(Bytes::new());
        }

        if let Some(complete) = &complete
            && complete.bytes.len() > BATCH_BYTES
        {
            self.largest_message_bytes = self.largest_message_bytes.max(complete.bytes.len());
        }
        Ok(complete)
    }

    /// Takes complete, uncompressed messages from the start of `unparsed`, without copying them.
    fn take_batch(&mut self) -> Option<CompleteMessages> {
        if !self.partial.is_empty() {
            return None;
        }

        let mut end = 0;
        let mut count = 0;
        // The first byte of a message is 0 unless it is compressed.
        while let Some(unparsed @ [0, ..]) = self.unparsed.get(end..)
            && let Some(length) = framing::first_length(unparsed)
            && length - PREFIX_BYTES <= self.limit
            && (count == 0 || end + length <= BATCH_BYTES)
        {
            end += length;
            count += 1;
        }

        (count > 0).then(|| CompleteMessages {
            bytes: self.unparsed.split_to(end),
            count,
        })
    }

    /// Moves bytes from `unparsed` to the incomplete message. Returns the message once it is complete.
    fn assemble(&mut self) -> Result<Option<Bytes>, Status> {
        self.fill_partial(PREFIX_BYTES);
        let Some(prefix) = Prefix::read(&self.partial) else {
            return Ok(None);
        };
        if prefix.length > self.limit {
            return Err(message_too_large(prefix.length, self.limit));
        }

        self.fill_partial(prefix.framed_length());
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

    /// Moves bytes from `unparsed` to the incomplete message, until that has `length` bytes.
    fn fill_partial(&mut self, length: usize) {
        let missing = length.saturating_sub(self.partial.len());
        let copy_len = missing.min(self.unparsed.len());

        let needed = self.partial.len() + copy_len;
        if needed > self.partial.capacity() {
            // Grow by doubling rather than to the announced length, since a client can announce any length for free.
            let capacity = (self.partial.capacity() * 2).min(length).max(needed);
            self.partial.reserve_exact(capacity - self.partial.len());
        }

        self.partial
            .extend_from_slice(self.unparsed.get(..copy_len).unwrap_or_default());
        self.unparsed.advance(copy_len);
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
        let length = framing::append(&mut framed, |to| decoder.read_to_end(to))
            .map_err(decompression_failed)?;

        if length > limit {
            let text =
                format!("grpc: received message after decompression larger than max {limit}");
            return Err(Status::resource_exhausted(text));
        }

        // Drop spare capacity, which would not be charged.
        Ok(framed.into_boxed_slice().into())
    }

    /// Frees what was received.
    pub(crate) fn clear(&mut self) {
        self.partial = Vec::new();
        self.push(Bytes::new());
    }
}

fn decompression_failed(error: io::Error) -> Status {
    Status::internal(format!(
        "grpc: failed to decompress the received message: {error}"
    ))
}
