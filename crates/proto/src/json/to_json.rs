//! Converts protobuf to JSON, without an intermediate tree.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use prost::encoding::{WireType, decode_varint};

use crate::json::schema::{Field, FieldType, MessageId, MessageSchema};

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
    let consumed = object.push(wire, to)?;
    object.end(to);

    if consumed == wire.len() {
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
        if let Some(field) = message.get().field_numbered(number)
            && field.oneof.is_some()
            && let FieldType::Message(id) = field.kind
            && let WireValue::Delimited(wire) = value
        {
            let mut json = Vec::new();
            convert(id, wire, Style::Compact, &mut json)?;
            return Ok(Some((&field.name, json)));
        }
    }
    Ok(None)
}

/// Returns the number of bytes of the first field in `wire`, or `None` if it is incomplete.
pub fn field_length(wire: &[u8]) -> Result<Option<usize>, Malformed> {
    let mut rest = wire;
    Ok(next_field(&mut rest)?.map(|_| wire.len() - rest.len()))
}

/// Writes a message as a JSON object while it arrives. Nested messages and byte strings are written in pieces too, so
/// only the current text string has to be in memory.
#[derive(Debug)]
pub struct PieceWriter {
    /// The unfinished objects, outermost first. Each comes with the number of its input bytes that remain, not counting
    /// those of its unfinished field.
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

    /// Converts as much of `wire` as possible, and appends the JSON to `to`. Returns the number of bytes of `wire`
    /// consumed.
    pub fn push(&mut self, wire: &[u8], to: &mut Vec<u8>) -> Result<usize, Malformed> {
        let mut consumed = 0;
        while let Some((object, object_bytes_left)) = self.open.last_mut() {
            let rest = wire.get(consumed..).unwrap_or_default();

            // 1. Continue an unfinished byte string.
            if self.bytes_left > 0 {
                let length = base64_piece(rest, self.bytes_left, to);
                consumed += length;
                self.bytes_left -= length;
                if self.bytes_left > 0 {
                    break;
                }
                to.push(b'"');
                continue;
            }

            // 2. Write the complete fields of the innermost object, and close it at its end.
            let rest = rest.get(..*object_bytes_left).unwrap_or(rest);
            let (complete, incomplete) = rest.split_at(object.push(rest, to)?);
            consumed += complete.len();
            *object_bytes_left -= complete.len();
            if *object_bytes_left == 0 {
                if let Some((object, _)) = self.open.pop() {
                    object.end(to);
                }
                continue;
            }
            if incomplete.len() == *object_bytes_left {
                // All bytes of the object have arrived, so its last field can never be completed.
                return Err(Malformed);
            }

            // 3. Begin the incomplete field, if it can be written in pieces.
            let mut content = incomplete;
            let Some((kind, length)) = object.begin_field(&mut content, to)? else {
                break;
            };
            let head_len = incomplete.len() - content.len();
            consumed += head_len;
            *object_bytes_left = (*object_bytes_left - head_len)
                .checked_sub(length)
                .ok_or(Malformed)?;
            if let FieldType::Message(id) = kind {
                let inner = ObjectWriter::new(id, object.style, to);
                self.open.push((inner, length));
            } else {
                to.push(b'"');
                self.bytes_left = length;
            }
        }
        Ok(consumed)
    }

    /// Returns whether the whole message was written.
    pub fn is_complete(&self) -> bool {
        self.open.is_empty()
    }
}

/// Writes a message as a JSON object, field by field. Elements of a list must follow each other.
#[derive(Debug)]
struct ObjectWriter {
    message: &'static MessageSchema,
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

    /// Appends all fields that are complete in `wire`, and returns the number of bytes of `wire` consumed.
    fn push(&mut self, wire: &[u8], to: &mut Vec<u8>) -> Result<usize, Malformed> {
        let mut rest = wire;
        while let Some((number, value)) = next_field(&mut rest)? {
            match (self.message.field_numbered(number), value) {
                (Some(field), WireValue::Delimited(packed))
                    if field.is_repeated && field.kind.is_varint() =>
                {
                    self.packed(field, packed, to)?;
                }
                (Some(field), WireValue::Delimited(packed))
                    if field.is_repeated && field.kind == FieldType::Fixed64 =>
                {
                    for element in packed.chunks(size_of::<u64>()) {
                        self.field(field, fixed64(element)?, to)?;
                    }
                }
                (Some(field), value) => self.field(field, value, to)?,
                (None, _) => {}
            }
        }
        Ok(wire.len() - rest.len())
    }

    /// If `wire` begins with the tag and the length of a nested message or a byte string, consumes both and appends the
    /// field's name. Returns the field's type and length.
    fn begin_field(
        &mut self,
        wire: &mut &[u8],
        to: &mut Vec<u8>,
    ) -> Result<Option<(FieldType, usize)>, Malformed> {
        // A tag has the wire type in its low three bits, and the field number above them.
        let key = match varint(wire)? {
            Some(key) if key & 7 == WireType::LengthDelimited as u64 => key,
            _ => return Ok(None),
        };
        let number = u32::try_from(key >> 3).map_err(|_| Malformed)?;
        let Some(length) = varint(wire)? else {
            return Ok(None);
        };

        let field = match self.message.field_numbered(number) {
            Some(field) if matches!(field.kind, FieldType::Message(_) | FieldType::Bytes) => field,
            _ => return Ok(None),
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
        value: WireValue<'_>,
        to: &mut Vec<u8>,
    ) -> Result<(), Malformed> {
        if is_omitted(field, value) {
            return Ok(());
        }

        self.name(field, to);
        self.value(field, value, to)
    }

    /// Appends the punctuation and the name that precede a value. Further elements of a list need only a comma.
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

    /// Appends the elements of a packed list of varints.
    fn packed(
        &mut self,
        field: &Field,
        mut elements: &[u8],
        to: &mut Vec<u8>,
    ) -> Result<(), Malformed> {
        while !elements.is_empty() {
            let element = varint(&mut elements)?.ok_or(Malformed)?;
            self.field(field, WireValue::Varint(element), to)?;
        }
        Ok(())
    }

    fn value(
        &self,
        field: &Field,
        value: WireValue<'_>,
        to: &mut Vec<u8>,
    ) -> Result<(), Malformed> {
        match (field.kind, value) {
            (FieldType::Bool, WireValue::Varint(value)) => {
                to.extend_from_slice(if value == 0 { b"false" } else { b"true" })
            }
            // JavaScript can't represent all integers of 64 bits, so they are strings.
            (FieldType::Int64, WireValue::Varint(value)) => {
                quoted(itoa::Buffer::new().format(value as i64), to)
            }
            (FieldType::Uint64, WireValue::Varint(value))
            | (FieldType::Fixed64, WireValue::Fixed64(value)) => {
                quoted(itoa::Buffer::new().format(value), to)
            }
            (FieldType::Int32, WireValue::Varint(value)) => number(value as i32, to),
            (FieldType::Uint32, WireValue::Varint(value)) => number(value as u32, to),
            (FieldType::Enum(id), WireValue::Varint(value)) => match id.name(value as i32) {
                Some(name) => quoted(name, to),
                None => number(value as i32, to),
            },
            (FieldType::Bytes, WireValue::Delimited(bytes)) => base64(bytes, to),
            (FieldType::String, WireValue::Delimited(text)) => {
                string(&String::from_utf8_lossy(text), to)
            }
            (FieldType::Message(id), WireValue::Delimited(wire)) => {
                convert(id, wire, self.style, to)?
            }
            _ => return Err(Malformed),
        }
        Ok(())
    }
}

/// Returns whether JSON leaves a value out: the default of a single scalar that is not part of a oneof.
fn is_omitted(field: &Field, value: WireValue<'_>) -> bool {
    let is_default = matches!(
        value,
        WireValue::Varint(0) | WireValue::Fixed64(0) | WireValue::Delimited([])
    );
    let is_scalar = !matches!(field.kind, FieldType::Message(_));
    is_default && is_scalar && !field.is_repeated && field.oneof.is_none()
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

/// Appends the next piece of a byte string of which `bytes_left` remain. Returns the number of bytes taken from `wire`.
fn base64_piece(wire: &[u8], bytes_left: usize, to: &mut Vec<u8>) -> usize {
    // Base64 encodes three bytes at a time, and may be padded only at its end.
    let length = if wire.len() >= bytes_left {
        bytes_left
    } else {
        wire.len() / 3 * 3
    };
    unquoted_base64(&wire[..length], to);
    length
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
enum WireValue<'w> {
    Varint(u64),
    Delimited(&'w [u8]),
    Fixed64(u64),
    /// Only unknown fields have this type.
    Fixed32,
}

/// Consumes the next field of `wire`, and returns its number and value. Returns `None` and consumes nothing if the
/// field is incomplete.
fn next_field<'w>(wire: &mut &'w [u8]) -> Result<Option<(u32, WireValue<'w>)>, Malformed> {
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
            return Ok(Some((number, WireValue::Varint(value))));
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
        WireType::ThirtyTwoBit => WireValue::Fixed32,
        _ => WireValue::Delimited(bytes),
    };
    Ok(Some((number, value)))
}

fn fixed64(bytes: &[u8]) -> Result<WireValue<'static>, Malformed> {
    let bytes = bytes.try_into().map_err(|_| Malformed)?;
    Ok(WireValue::Fixed64(u64::from_le_bytes(bytes)))
}

/// Consumes a varint from `wire`. Returns `None` if it is incomplete.
fn varint(wire: &mut &[u8]) -> Result<Option<u64>, Malformed> {
    const MAX_BYTES: usize = 10;
    if wire.iter().take(MAX_BYTES).all(|byte| byte & 0x80 != 0) && wire.len() < MAX_BYTES {
        return Ok(None);
    }
    decode_varint(wire).map(Some).map_err(|_| Malformed)
}
