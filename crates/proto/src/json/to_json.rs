//! Converts protobuf to JSON, without an intermediate tree.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use prost::encoding::{WireType, decode_varint};

use crate::json::schema::{Field, Kind, Message, MessageId};

/// White space after commas. etcd writes single responses and streams differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Style {
    /// One space.
    Spaced,
    /// None.
    Compact,
}

impl Style {
    fn comma(self) -> &'static [u8] {
        match self {
            Style::Spaced => b", ",
            Style::Compact => b",",
        }
    }
}

/// The bytes are not a protobuf message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the message is not valid protobuf")]
pub struct Malformed;

/// Appends a complete message as a JSON object.
pub fn convert(
    message: MessageId,
    wire: &[u8],
    style: Style,
    to: &mut Vec<u8>,
) -> Result<(), Malformed> {
    let mut object = ObjectWriter::new(message, style, to);
    let used = object.push(wire, to)?;
    object.end(to);
    if used == wire.len() {
        Ok(())
    } else {
        Err(Malformed)
    }
}

/// Returns the name and the JSON of the field that is set in the oneof of a message, if that field is a message.
pub fn convert_oneof(
    message: MessageId,
    mut wire: &[u8],
) -> Result<Option<(&'static str, Vec<u8>)>, Malformed> {
    while let Some((number, value)) = next_field(&mut wire)? {
        let field = message.get().field_numbered(number);
        if let (
            Some(Field {
                name,
                kind: Kind::Message(id),
                oneof: Some(_),
                ..
            }),
            Value::Delimited(wire),
        ) = (field, value)
        {
            let mut json = Vec::new();
            convert(*id, wire, Style::Compact, &mut json)?;
            return Ok(Some((name, json)));
        }
    }
    Ok(None)
}

/// Returns the number of bytes of the first field in `wire`, or `None` if it is incomplete.
pub fn field_length(wire: &[u8]) -> Result<Option<usize>, Malformed> {
    let mut rest = wire;
    Ok(next_field(&mut rest)?.map(|_| wire.len() - rest.len()))
}

/// Writes a message as a JSON object while it arrives. Of the messages within it, too, only the current string has to be
/// in memory. Byte strings are written in pieces.
#[derive(Debug)]
pub struct PieceWriter {
    /// The unfinished objects, outermost first, each with the number of bytes that remain of it after those within it.
    open: Vec<(ObjectWriter, usize)>,
    /// Number of bytes that remain of an unfinished byte string.
    bytes_left: usize,
}

impl PieceWriter {
    /// Appends the start of a message of `length` bytes.
    pub fn new(message: MessageId, length: usize, style: Style, to: &mut Vec<u8>) -> Self {
        PieceWriter {
            open: vec![(ObjectWriter::new(message, style, to), length)],
            bytes_left: 0,
        }
    }

    /// Appends as much of `wire` as possible, and returns the number of bytes that this takes.
    pub fn push(&mut self, wire: &[u8], to: &mut Vec<u8>) -> Result<usize, Malformed> {
        let mut used = 0;
        while let Some((object, left)) = self.open.last_mut() {
            let rest = wire.get(used..).unwrap_or_default();
            if self.bytes_left > 0 {
                // Base64 encodes three bytes at a time, and may be padded only at its end.
                let length = if rest.len() >= self.bytes_left {
                    self.bytes_left
                } else {
                    rest.len() / 3 * 3
                };
                unquoted_base64(rest.split_at(length).0, to);
                used += length;
                self.bytes_left -= length;
                if self.bytes_left > 0 {
                    break;
                }
                to.push(b'"');
                continue;
            }
            let rest = rest.get(..*left).unwrap_or(rest);
            let (complete, incomplete) = rest.split_at(object.push(rest, to)?);
            used += complete.len();
            *left -= complete.len();
            if *left == 0 {
                self.open
                    .pop()
                    .into_iter()
                    .for_each(|(object, _)| object.end(to));
                continue;
            }
            if incomplete.len() == *left {
                return Err(Malformed);
            }
            let mut content = incomplete;
            let Some((kind, length)) = object.enter(&mut content, to)? else {
                break;
            };
            let head = incomplete.len() - content.len();
            used += head;
            *left = (*left - head).checked_sub(length).ok_or(Malformed)?;
            if let Kind::Message(id) = kind {
                let inner = ObjectWriter::new(id, object.style, to);
                self.open.push((inner, length));
            } else {
                to.push(b'"');
                self.bytes_left = length;
            }
        }
        Ok(used)
    }

    /// Returns whether the whole message was written.
    pub fn is_complete(&self) -> bool {
        self.open.is_empty()
    }
}

/// Writes a message as a JSON object, field by field. Elements of a list must follow each other.
#[derive(Debug)]
struct ObjectWriter {
    message: &'static Message,
    style: Style,
    is_empty: bool,
    /// Field number of the list that is being written.
    list: Option<u32>,
}

impl ObjectWriter {
    /// Appends the start of the object.
    fn new(message: MessageId, style: Style, to: &mut Vec<u8>) -> ObjectWriter {
        to.push(b'{');
        ObjectWriter {
            message: message.get(),
            style,
            is_empty: true,
            list: None,
        }
    }

    /// Appends all fields that are complete in `wire`, and returns the number of bytes that they take.
    fn push(&mut self, wire: &[u8], to: &mut Vec<u8>) -> Result<usize, Malformed> {
        let mut rest = wire;
        while let Some((number, value)) = next_field(&mut rest)? {
            match (self.message.field_numbered(number), value) {
                (Some(field), Value::Delimited(packed))
                    if field.is_repeated && field.kind.is_varint() =>
                {
                    self.packed(field, packed, to)?;
                }
                (Some(field), Value::Delimited(packed))
                    if field.is_repeated && field.kind == Kind::Fixed64 =>
                {
                    packed
                        .chunks(size_of::<u64>())
                        .try_for_each(|element| self.field(field, fixed64(element)?, to))?;
                }
                (Some(field), value) => self.field(field, value, to)?,
                (None, _) => {}
            }
        }
        Ok(wire.len() - rest.len())
    }

    /// If `wire` begins with the key and the length of a message or a byte string, takes them and appends the name of the
    /// field. Returns its kind and its length.
    fn enter(
        &mut self,
        wire: &mut &[u8],
        to: &mut Vec<u8>,
    ) -> Result<Option<(Kind, usize)>, Malformed> {
        let Some(key) = varint(wire)?.filter(|key| key & 7 == WireType::LengthDelimited as u64)
        else {
            return Ok(None);
        };
        let field = self
            .message
            .field_numbered(u32::try_from(key >> 3).map_err(|_| Malformed)?);
        let (
            Some(
                field @ Field {
                    kind: Kind::Message(_) | Kind::Bytes,
                    ..
                },
            ),
            Some(length),
        ) = (field, varint(wire)?)
        else {
            return Ok(None);
        };
        self.name(field, to);
        let length = usize::try_from(length).map_err(|_| Malformed)?;
        Ok(Some((field.kind, length)))
    }

    /// Appends the end of the object.
    fn end(self, to: &mut Vec<u8>) {
        to.extend_from_slice(if self.list.is_some() { b"]}" } else { b"}" });
    }

    fn field(
        &mut self,
        field: &Field,
        value: Value<'_>,
        to: &mut Vec<u8>,
    ) -> Result<(), Malformed> {
        // Fields with their default value are omitted, except in a oneof.
        let is_default = matches!(
            value,
            Value::Varint(0) | Value::Fixed64(0) | Value::Delimited([])
        );
        if !field.is_repeated
            && field.oneof.is_none()
            && is_default
            && !matches!(field.kind, Kind::Message(_))
        {
            return Ok(());
        }
        self.name(field, to);
        self.value(field, value, to)
    }

    /// Appends what precedes the value of a field.
    fn name(&mut self, field: &Field, to: &mut Vec<u8>) {
        if self.list == Some(field.number) {
            return to.extend_from_slice(self.style.comma());
        }
        if self.list.take().is_some() {
            to.push(b']');
        }
        if !std::mem::take(&mut self.is_empty) {
            to.extend_from_slice(self.style.comma());
        }
        to.push(b'"');
        to.extend_from_slice(field.name.as_bytes());
        to.extend_from_slice(b"\":");
        if field.is_repeated {
            to.push(b'[');
            self.list = Some(field.number);
        }
    }

    /// Appends the elements of a list of numbers, which are a single field.
    fn packed(
        &mut self,
        field: &Field,
        mut elements: &[u8],
        to: &mut Vec<u8>,
    ) -> Result<(), Malformed> {
        while !elements.is_empty() {
            let element = varint(&mut elements)?.ok_or(Malformed)?;
            self.field(field, Value::Varint(element), to)?;
        }
        Ok(())
    }

    fn value(&self, field: &Field, value: Value<'_>, to: &mut Vec<u8>) -> Result<(), Malformed> {
        match (field.kind, value) {
            (Kind::Bool, Value::Varint(value)) => {
                to.extend_from_slice(if value == 0 { b"false" } else { b"true" })
            }
            // JavaScript can't represent all integers of 64 bits, so they are strings.
            (Kind::Int64, Value::Varint(value)) => {
                quoted(itoa::Buffer::new().format(value as i64), to)
            }
            (Kind::Uint64, Value::Varint(value)) | (Kind::Fixed64, Value::Fixed64(value)) => {
                quoted(itoa::Buffer::new().format(value), to)
            }
            (Kind::Int32, Value::Varint(value)) => number(value as i32, to),
            (Kind::Uint32, Value::Varint(value)) => number(value as u32, to),
            (Kind::Enum(id), Value::Varint(value)) => match id.name(value as i32) {
                Some(name) => quoted(name, to),
                None => number(value as i32, to),
            },
            (Kind::Bytes, Value::Delimited(bytes)) => base64(bytes, to),
            (Kind::String, Value::Delimited(text)) => string(&String::from_utf8_lossy(text), to),
            (Kind::Message(id), Value::Delimited(wire)) => convert(id, wire, self.style, to)?,
            _ => return Err(Malformed),
        }
        Ok(())
    }
}

/// Appends a string with the necessary escapes.
pub fn string(text: &str, to: &mut Vec<u8>) {
    // Writing a string to memory can't fail.
    drop(serde_json::to_writer(to, text));
}

/// Appends bytes as a string in base64.
pub fn base64(bytes: &[u8], to: &mut Vec<u8>) {
    to.push(b'"');
    unquoted_base64(bytes, to);
    to.push(b'"');
}

fn unquoted_base64(bytes: &[u8], to: &mut Vec<u8>) {
    let start = to.len();
    to.resize(start + bytes.len().div_ceil(3) * 4, 0);
    if let Some(encoded) = to.get_mut(start..) {
        // The slice has exactly the necessary length.
        let _ = STANDARD.encode_slice(bytes, encoded);
    }
}

/// Appends text that needs no escapes.
fn quoted(text: &str, to: &mut Vec<u8>) {
    to.push(b'"');
    to.extend_from_slice(text.as_bytes());
    to.push(b'"');
}

fn number(value: impl itoa::Integer, to: &mut Vec<u8>) {
    to.extend_from_slice(itoa::Buffer::new().format(value).as_bytes());
}

/// Value of a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Value<'w> {
    Varint(u64),
    Delimited(&'w [u8]),
    Fixed64(u64),
    /// Only unknown fields have this type.
    Fixed32,
}

/// Takes the next field and its number from `wire`. Returns `None`, without taking anything, if no field is complete.
fn next_field<'w>(wire: &mut &'w [u8]) -> Result<Option<(u32, Value<'w>)>, Malformed> {
    let mut rest = *wire;
    let Some(key) = varint(&mut rest)? else {
        return Ok(None);
    };
    let number = u32::try_from(key >> 3).map_err(|_| Malformed)?;
    let wire_type = WireType::try_from(key & 7).map_err(|_| Malformed)?;
    let length = match wire_type {
        WireType::Varint => {
            let Some(value) = varint(&mut rest)? else {
                return Ok(None);
            };
            *wire = rest;
            return Ok(Some((number, Value::Varint(value))));
        }
        WireType::LengthDelimited => {
            let Some(length) = varint(&mut rest)? else {
                return Ok(None);
            };
            usize::try_from(length).map_err(|_| Malformed)?
        }
        WireType::ThirtyTwoBit => 4,
        WireType::SixtyFourBit => 8,
        WireType::StartGroup | WireType::EndGroup => return Err(Malformed),
    };
    let Some((bytes, rest)) = rest.split_at_checked(length) else {
        return Ok(None);
    };
    *wire = rest;
    let value = match wire_type {
        WireType::SixtyFourBit => fixed64(bytes)?,
        WireType::ThirtyTwoBit => Value::Fixed32,
        _ => Value::Delimited(bytes),
    };
    Ok(Some((number, value)))
}

fn fixed64(bytes: &[u8]) -> Result<Value<'static>, Malformed> {
    bytes
        .try_into()
        .map(u64::from_le_bytes)
        .map(Value::Fixed64)
        .map_err(|_| Malformed)
}

/// Takes an integer from `wire`. Returns `None` if it is incomplete.
fn varint(wire: &mut &[u8]) -> Result<Option<u64>, Malformed> {
    const MAX_BYTES: usize = 10;
    if wire.iter().take(MAX_BYTES).all(|byte| byte & 0x80 != 0) && wire.len() < MAX_BYTES {
        return Ok(None);
    }
    decode_varint(wire).map(Some).map_err(|_| Malformed)
}
