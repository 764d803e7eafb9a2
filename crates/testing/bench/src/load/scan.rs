//! Extracts the checked fields from gRPC responses without decoding or allocating messages.

use anyhow::{Context, Result, bail, ensure};

/// Splits a byte stream into gRPC messages.
#[derive(Default)]
pub(crate) struct Frames {
    /// An incomplete message with its prefix.
    begun: Vec<u8>,
}

impl Frames {
    /// Adds bytes and calls `each` with every completed message.
    pub(crate) fn push(
        &mut self,
        mut bytes: &[u8],
        mut each: impl FnMut(&[u8]) -> Result<()>,
    ) -> Result<()> {
        // Complete the pending message first. Copy only the bytes that it lacks, and read the others in place.
        while !self.begun.is_empty() && !bytes.is_empty() {
            let (lacking, rest) = bytes.split_at(bytes.len().min(self.lacking_bytes()));
            self.begun.extend_from_slice(lacking);
            bytes = rest;
            if split(&self.begun, &mut each)?.is_empty() {
                self.begun.clear();
            }
        }

        let incomplete = split(bytes, each)?;
        self.begun.extend_from_slice(incomplete);
        Ok(())
    }

    /// Returns the number of bytes up to the end of the pending message, or of its prefix if that is incomplete.
    #[inline]
    fn lacking_bytes(&self) -> usize {
        let length = match self.begun.first_chunk() {
            Some(&[_, a, b, c, d]) => u32::from_be_bytes([a, b, c, d]),
            None => 0,
        };
        5 + length as usize - self.begun.len()
    }
}

/// Calls `each` with every complete message, and returns the rest.
fn split(mut bytes: &[u8], mut each: impl FnMut(&[u8]) -> Result<()>) -> Result<&[u8]> {
    while let Some((&[compressed, a, b, c, d], body)) = bytes.split_first_chunk() {
        ensure!(compressed == 0, "unexpected compressed message");
        let Some((message, rest)) =
            body.split_at_checked(u32::from_be_bytes([a, b, c, d]) as usize)
        else {
            break;
        };
        each(message)?;
        bytes = rest;
    }
    Ok(bytes)
}

/// Content of a protobuf field. etcd's responses have no other wire types.
enum Value<'a> {
    Number(i64),
    Bytes(&'a [u8]),
}

use Value::{Bytes, Number};

/// Removes the first field from a message, and returns its number and content.
#[inline(always)]
fn field<'a>(message: &mut &'a [u8]) -> Result<Option<(u64, Value<'a>)>> {
    if message.is_empty() {
        return Ok(None);
    }

    let tag = varint(message)?;
    let value = match tag & 7 {
        0 => Number(varint(message)?.cast_signed()),
        2 => {
            let length = varint(message)? as usize;
            Bytes(
                message
                    .split_off(..length)
                    .context("a message ends within a field")?,
            )
        }
        other => bail!("a field has wire type {other}"),
    };
    Ok(Some((tag >> 3, value)))
}

#[inline(always)]
fn varint(bytes: &mut &[u8]) -> Result<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let Some(&byte) = bytes.split_off_first() else {
            bail!("a message ends within a number")
        };
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(value);
        }
    }
    bail!("a number has more than 64 bits")
}

/// Returns the number at a path of field numbers in nested messages; 0 if it is absent.
fn number_at(mut message: &[u8], path: &[u64]) -> Result<i64> {
    while let Some((number, value)) = field(&mut message)? {
        match (path, value) {
            (&[last], Number(value)) if last == number => return Ok(value),
            ([first, rest @ ..], Bytes(inner)) if *first == number => {
                return number_at(inner, rest);
            }
            _ => {}
        }
    }
    Ok(0)
}

/// A `WatchResponse`.
#[derive(Default)]
pub(crate) struct ScannedResponse<'a> {
    pub(crate) revision: i64,
    pub(crate) watch_id: i64,
    pub(crate) created: bool,
    pub(crate) canceled: bool,
    /// The message from its first unread event on.
    events: &'a [u8],
}

#[derive(Debug, Default, PartialEq)]
pub(crate) struct ScannedEvent {
    pub(crate) deleted: bool,
    pub(crate) mod_revision: i64,
    /// The time of the put, from the first bytes of the value; 0 if it is too short.
    pub(crate) timestamp: u64,
    pub(crate) has_prev: bool,
}

impl<'a> ScannedResponse<'a> {
    pub(crate) fn read(mut message: &'a [u8]) -> Result<ScannedResponse<'a>> {
        let mut response = ScannedResponse::default();
        loop {
            let from_here = message;
            match field(&mut message)? {
                None => return Ok(response),
                Some((1, Bytes(header))) => response.revision = number_at(header, &[3])?,
                Some((2, Number(id))) => response.watch_id = id,
                Some((3, Number(created))) => response.created = created != 0,
                Some((4, Number(canceled))) => response.canceled = canceled != 0,
                // Both servers encode the fields in order, and this is the last one.
                Some((11, _)) => {
                    return Ok(ScannedResponse {
                        events: from_here,
                        ..response
                    });
                }
                Some(_) => {}
            }
        }
    }

    pub(crate) fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    pub(crate) fn next_event(&mut self) -> Result<Option<ScannedEvent>> {
        while let Some(found) = field(&mut self.events)? {
            if let (11, Bytes(event)) = found {
                return ScannedEvent::read(event).map(Some);
            }
        }
        Ok(None)
    }
}

/// The events of the last response. Many watchers get the same ones, and comparing bytes is cheaper than scanning them.
#[derive(Default)]
pub(crate) struct LastEvents {
    bytes: Vec<u8>,
    events: Vec<ScannedEvent>,
}

impl LastEvents {
    pub(crate) fn of(&mut self, mut response: ScannedResponse<'_>) -> Result<&[ScannedEvent]> {
        if self.bytes != response.events {
            response.events.clone_into(&mut self.bytes);
            self.events.clear();
            while let Some(event) = response.next_event()? {
                self.events.push(event);
            }
        }
        Ok(&self.events)
    }
}

impl ScannedEvent {
    fn read(mut message: &[u8]) -> Result<ScannedEvent> {
        let mut event = ScannedEvent::default();
        while let Some(found) = field(&mut message)? {
            match found {
                (1, Number(kind)) => event.deleted = kind == 1,
                (2, Bytes(pair)) => event.read_pair(pair)?,
                (3, _) => event.has_prev = true,
                _ => {}
            }
        }
        Ok(event)
    }

    fn read_pair(&mut self, mut pair: &[u8]) -> Result<()> {
        while let Some(found) = field(&mut pair)? {
            match found {
                (3, Number(revision)) => self.mod_revision = revision,
                (5, Bytes(value)) => {
                    self.timestamp = value
                        .first_chunk()
                        .map_or(0, |time| u64::from_le_bytes(*time))
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// The response to a put, a range or a transaction. Their fields differ in number or wire type.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct UnaryResponse {
    /// Revision in the header.
    pub(crate) revision: i64,
    /// Number of key-value pairs in a range.
    pub(crate) pairs: u64,
    /// The `count` of a range.
    pub(crate) count: u64,
    /// Whether a transaction has succeeded.
    pub(crate) succeeded: bool,
    /// The `mod_revision` of the first pair that the last operation of a transaction has read; 0 if none.
    pub(crate) found: i64,
}

impl UnaryResponse {
    pub(crate) fn read(mut message: &[u8]) -> Result<UnaryResponse> {
        let mut response = UnaryResponse::default();
        while let Some(found) = field(&mut message)? {
            match found {
                (1, Bytes(header)) => response.revision = number_at(header, &[3])?,
                (2, Bytes(_)) => response.pairs += 1,
                (2, Number(succeeded)) => response.succeeded = succeeded == 1,
                (3, Bytes(operation)) => response.found = number_at(operation, &[1, 2, 3])?,
                (4, Number(count)) => response.count = count.cast_unsigned(),
                _ => {}
            }
        }
        Ok(response)
    }
}

#[cfg(test)]
mod tests;
