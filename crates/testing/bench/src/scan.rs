//! Extracts the checked fields from gRPC responses without decoding or allocating messages.

/// Size in bytes of a gRPC message prefix: a flag and a length.
const PREFIX: usize = 5;
/// Larger messages are considered corrupt.
const LARGEST: usize = 1 << 30;

/// Errors of reading a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// The message is compressed, though no compression was offered.
    #[error("unexpected compressed message")]
    Compressed,
    /// The message has an implausible length.
    #[error("a message of {0} bytes")]
    TooLarge(usize),
    /// The message ends within a field.
    #[error("a message that ends in the middle of a field")]
    Truncated,
    /// The message has a wire type that protobuf 3 doesn't use.
    #[error("a field of wire type {0}")]
    WireType(u64),
    /// The response of the JSON gateway is not as expected.
    #[error("unexpected JSON")]
    Json,
}

/// Splits a byte stream into gRPC messages. Copies only messages that arrive in several pieces.
#[derive(Debug, Default)]
pub struct Frames {
    /// An incomplete message with its prefix.
    begun: Vec<u8>,
}

impl Frames {
    /// Adds bytes and calls `each` with every completed message.
    ///
    /// # Errors
    /// [`Malformed`], or the error of `each`. The stream is unusable afterwards.
    pub fn push(
        &mut self,
        mut bytes: &[u8],
        mut each: impl FnMut(&[u8]) -> Result<(), Malformed>,
    ) -> Result<(), Malformed> {
        if !self.begun.is_empty() {
            if !self.complete(&mut bytes)? {
                return Ok(());
            }
            each(self.begun.get(PREFIX..).ok_or(Malformed::Truncated)?)?;
            self.begun.clear();
        }
        while let Some(length) = message_length(bytes)? {
            let Some(message) = bytes.get(PREFIX..PREFIX + length) else { break };
            each(message)?;
            bytes = bytes.get(PREFIX + length..).unwrap_or_default();
        }
        self.begun.extend_from_slice(bytes);
        Ok(())
    }

    /// Adds bytes to the incomplete message. Returns whether it is complete.
    fn complete(&mut self, bytes: &mut &[u8]) -> Result<bool, Malformed> {
        loop {
            let length = message_length(&self.begun)?;
            let missing = length.map_or(PREFIX, |length| PREFIX + length) - self.begun.len();
            if missing == 0 && length.is_some() {
                return Ok(true);
            }
            let (now, later) = bytes.split_at(missing.min(bytes.len()));
            self.begun.extend_from_slice(now);
            *bytes = later;
            if now.len() < missing {
                return Ok(false);
            }
        }
    }
}

/// Reads the length from a message prefix, if the prefix is complete.
fn message_length(bytes: &[u8]) -> Result<Option<usize>, Malformed> {
    let Some(&[flag, a, b, c, d]) = bytes.first_chunk() else { return Ok(None) };
    if flag != 0 {
        return Err(Malformed::Compressed);
    }
    let length = u32::from_be_bytes([a, b, c, d]) as usize;
    if length > LARGEST { Err(Malformed::TooLarge(length)) } else { Ok(Some(length)) }
}

/// Iterates over the fields of a protobuf message.
struct Fields<'a> {
    rest: &'a [u8],
}

/// Content of a field.
#[derive(Clone, Copy)]
enum Value<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

impl Value<'_> {
    /// Interprets the value as a protobuf `int64` or `bool`.
    fn number(self) -> i64 {
        match self {
            Value::Number(n) => n.cast_signed(),
            Value::Bytes(_) => 0,
        }
    }
}

impl<'a> Fields<'a> {
    /// Returns the number and content of the next field.
    fn next(&mut self) -> Result<Option<(u64, Value<'a>)>, Malformed> {
        if self.rest.is_empty() {
            return Ok(None);
        }
        let tag = self.varint()?;
        let value = match tag & 7 {
            0 => Value::Number(self.varint()?),
            1 => Value::Bytes(self.take(8)?),
            2 => {
                let length = self.varint()?;
                Value::Bytes(self.take(usize::try_from(length).map_err(|_| Malformed::Truncated)?)?)
            }
            5 => Value::Bytes(self.take(4)?),
            other => return Err(Malformed::WireType(other)),
        };
        Ok(Some((tag >> 3, value)))
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8], Malformed> {
        let (taken, rest) = self.rest.split_at_checked(length).ok_or(Malformed::Truncated)?;
        self.rest = rest;
        Ok(taken)
    }

    fn varint(&mut self) -> Result<u64, Malformed> {
        let mut value = 0;
        for (index, &byte) in self.rest.iter().enumerate().take(10) {
            value |= u64::from(byte & 0x7f) << (7 * index);
            if byte < 0x80 {
                self.rest = self.rest.get(index + 1..).unwrap_or_default();
                return Ok(value);
            }
        }
        Err(Malformed::Truncated)
    }
}

/// A `WatchResponse` without its events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Response<'a> {
    /// Revision in the header.
    pub revision: i64,
    /// Id of the watcher.
    pub watch_id: i64,
    /// True if the response confirms the creation of the watcher.
    pub created: bool,
    /// True if the watcher was cancelled.
    pub canceled: bool,
    /// True if more events of the same revision follow.
    pub fragment: bool,
    /// The compacted revision, if that is why the watcher was cancelled.
    pub compact_revision: i64,
    /// Reason for the cancellation.
    pub cancel_reason: &'a [u8],
    /// Encoded events.
    events: &'a [u8],
}

/// A watch event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Event {
    /// True if the key was deleted.
    pub deleted: bool,
    /// Revision of the event.
    pub mod_revision: i64,
    /// First 8 bytes of the value, little-endian; 0 if it is shorter.
    pub stamp: u64,
    /// True if the event includes the previous key-value pair.
    pub has_prev: bool,
}

impl<'a> Response<'a> {
    /// Reads a message.
    ///
    /// # Errors
    /// [`Malformed`].
    pub fn read(message: &'a [u8]) -> Result<Response<'a>, Malformed> {
        let mut response = Response::default();
        let mut fields = Fields { rest: message };
        loop {
            let at = fields.rest;
            let Some((number, value)) = fields.next()? else { return Ok(response) };
            match (number, value) {
                (1, Value::Bytes(header)) => response.revision = number_in(header, 3)?,
                (2, value) => response.watch_id = value.number(),
                (3, value) => response.created = value.number() != 0,
                (4, value) => response.canceled = value.number() != 0,
                (5, value) => response.compact_revision = value.number(),
                (6, Value::Bytes(text)) => response.cancel_reason = text,
                (7, value) => response.fragment = value.number() != 0,
                (11, _) if response.events.is_empty() => response.events = at,
                _ => {}
            }
        }
    }

    /// Returns whether there are events.
    pub fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// Returns the events in order.
    pub fn events(&self) -> Events<'a> {
        Events { fields: Fields { rest: self.events } }
    }
}

/// Iterator over the events of a response.
pub struct Events<'a> {
    fields: Fields<'a>,
}

impl Iterator for Events<'_> {
    type Item = Result<Event, Malformed>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            match self.fields.next() {
                Ok(Some((11, Value::Bytes(event)))) => return Some(read_event(event)),
                Ok(Some(_)) => {}
                Ok(None) => return None,
                Err(error) => return Some(Err(error)),
            }
        }
    }
}

fn read_event(bytes: &[u8]) -> Result<Event, Malformed> {
    let mut event = Event::default();
    let mut fields = Fields { rest: bytes };
    while let Some((number, value)) = fields.next()? {
        match (number, value) {
            (1, kind) => event.deleted = kind.number() == 1,
            (2, Value::Bytes(pair)) => read_pair(pair, &mut event)?,
            (3, _) => event.has_prev = true,
            _ => {}
        }
    }
    Ok(event)
}

fn read_pair(bytes: &[u8], event: &mut Event) -> Result<(), Malformed> {
    let mut fields = Fields { rest: bytes };
    while let Some((number, value)) = fields.next()? {
        match (number, value) {
            (3, value) => event.mod_revision = value.number(),
            (5, Value::Bytes(value)) => {
                event.stamp = value.first_chunk().map_or(0, |stamp| u64::from_le_bytes(*stamp));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Response of a unary call. Fields are read by number, so their meaning depends on the method.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Answer {
    /// Number of calls.
    pub calls: u64,
    /// Bytes of all messages.
    pub bytes: u64,
    /// Revision in the last header.
    pub revision: i64,
    /// Number of key-value pairs: occurrences of field 2 that contain bytes.
    pub pairs: u64,
    /// Field 2 as a number: `succeeded`, `deleted` or `ID`.
    pub second: i64,
    /// Field 3: `more` or `TTL`.
    pub third: i64,
    /// Field 4: `count`.
    pub fourth: i64,
    /// The `mod_revision` of the pair found by the last range of a transaction; 0 if none.
    pub found: i64,
}

impl Answer {
    /// Adds a message.
    ///
    /// # Errors
    /// [`Malformed`].
    pub fn read(&mut self, message: &[u8]) -> Result<(), Malformed> {
        self.bytes += message.len() as u64;
        let mut fields = Fields { rest: message };
        while let Some((number, value)) = fields.next()? {
            match (number, value) {
                (1, Value::Bytes(header)) => self.revision = number_in(header, 3)?,
                (2, Value::Bytes(_)) => self.pairs += 1,
                (2, value) => self.second = value.number(),
                (3, value @ Value::Number(_)) => self.third = value.number(),
                (3, Value::Bytes(answer)) => self.found = found_in(answer).unwrap_or_default(),
                (4, value) => self.fourth = value.number(),
                _ => {}
            }
        }
        Ok(())
    }

    /// Adds a message that wraps another one, such as `RangeStreamResponse`.
    ///
    /// # Errors
    /// [`Malformed`].
    pub fn read_wrapped(&mut self, message: &[u8]) -> Result<(), Malformed> {
        let mut fields = Fields { rest: message };
        while let Some((number, value)) = fields.next()? {
            if let (1, Value::Bytes(inner)) = (number, value) {
                self.read(inner)?;
            }
        }
        Ok(())
    }
}

fn number_in(message: &[u8], wanted: u64) -> Result<i64, Malformed> {
    Ok(field_in(message, wanted)?.map_or(0, Value::number))
}

fn field_in(message: &[u8], wanted: u64) -> Result<Option<Value<'_>>, Malformed> {
    let mut fields = Fields { rest: message };
    while let Some((number, value)) = fields.next()? {
        if number == wanted {
            return Ok(Some(value));
        }
    }
    Ok(None)
}

/// Returns the `mod_revision` of the first pair in an operation's response, if it is a range.
fn found_in(answer: &[u8]) -> Option<i64> {
    let Value::Bytes(range) = field_in(answer, 1).ok()?? else { return None };
    let Value::Bytes(pair) = field_in(range, 2).ok()?? else { return None };
    number_in(pair, 3).ok()
}

#[cfg(test)]
mod tests;
