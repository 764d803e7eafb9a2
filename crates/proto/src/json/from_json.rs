//! Converts JSON to protobuf, without an intermediate tree.
//!
//! serde_json reads the text, and each value is written to the message as soon as it has been read. The rules are those
//! of protobuf's JSON mapping as etcd applies it: unknown fields and enum names are ignored, fields have two spellings,
//! numbers may be strings, and bytes are in either alphabet of base64. The exception is a request that changes the
//! store, in which an unknown name is refused if ignoring it would alter the change.

use std::borrow::Cow;
use std::fmt;

use base64::Engine as _;
use base64::alphabet::{STANDARD, URL_SAFE};
use base64::engine::DecodePaddingMode;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig};
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};

use crate::json::ignored::UnknownFields;
use crate::json::schema::{EnumId, Field, FieldType, MessageId, MessageSchema};

/// Largest integer that a floating-point number represents unambiguously: 2^53 - 1.
const MAX_EXACT: f64 = 9_007_199_254_740_991.0;

const LENIENT: GeneralPurposeConfig = GeneralPurposeConfig::new()
    .with_decode_padding_mode(DecodePaddingMode::Indifferent)
    .with_decode_allow_trailing_bits(true);

/// The alphabets in which clients may encode bytes.
const ENGINES: [GeneralPurpose; 2] = [
    GeneralPurpose::new(&STANDARD, LENIENT),
    GeneralPurpose::new(&URL_SAFE, LENIENT),
];

/// The text is not the JSON representation of the message.
#[derive(Debug, thiserror::Error)]
pub enum JsonError {
    /// The text ends within the object.
    #[error("unexpected EOF")]
    Incomplete,
    /// Fields follow the end of the request.
    #[error(
        "more fields follow the end of the JSON object: check its braces, and send one object in each request"
    )]
    Surplus,
    /// The text is not JSON, or a value doesn't fit its field.
    #[error("proto: (line {line}:{column}): {message}")]
    Invalid {
        /// Line of the mistake, from 1.
        line: usize,
        /// Column of the mistake, from 1.
        column: usize,
        /// Description of the mistake.
        message: String,
    },
}

impl From<serde_json::Error> for JsonError {
    fn from(error: serde_json::Error) -> JsonError {
        if error.is_eof() {
            return JsonError::Incomplete;
        }

        let line = error.line();
        let column = error.column();
        let text = error.to_string();
        let message = text
            .strip_suffix(&format!(" at line {line} column {column}"))
            .unwrap_or(&text)
            .to_owned();
        JsonError::Invalid {
            line,
            column,
            message,
        }
    }
}

/// Converts the first JSON object in `json` to a message, and appends it to `to`. Returns the number of bytes of `json`
/// consumed; more text may follow.
///
/// # Errors
/// Returns an error if the text doesn't begin with an object, or if a value doesn't fit its field. `to` then has an
/// incomplete message.
pub fn convert(message: MessageId, json: &[u8], to: &mut Vec<u8>) -> Result<usize, JsonError> {
    let mut objects = serde_json::Deserializer::from_slice(json);
    MessageWriter {
        message: message.get(),
        unknown: UnknownNames::Ignored,
        to,
    }
    .deserialize(&mut objects)?;
    Ok(objects.into_iter::<IgnoredAny>().byte_offset())
}

/// Like [`convert`], for the only request of a call that changes the store.
///
/// # Errors
/// Also returns an error if the change would differ from the intended one: if an unknown name seems to stand for a
/// known one, or if a second request follows.
pub fn convert_change(message: MessageId, json: &[u8], to: &mut Vec<u8>) -> Result<(), JsonError> {
    let mut objects = serde_json::Deserializer::from_slice(json);
    MessageWriter {
        message: message.get(),
        unknown: UnknownNames::Checked,
        to,
    }
    .deserialize(&mut objects)?;

    // A brace that closes too early also leaves fields behind, which then follow a comma.
    let end = objects.into_iter::<IgnoredAny>().byte_offset();
    let rest = json.get(end..).unwrap_or_default();
    if rest.contains(&b':') {
        return Err(JsonError::Surplus);
    }
    Ok(())
}

/// What becomes of unknown fields and enum names.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UnknownNames {
    Ignored,
    /// They are ignored only if that doesn't alter what is written.
    Checked,
}

/// Appends a length-delimited value. `write` appends the content, and its length is inserted afterwards.
fn delimited<T, E>(
    to: &mut Vec<u8>,
    write: impl FnOnce(&mut Vec<u8>) -> Result<T, E>,
) -> Result<T, E> {
    let start = to.len();
    // One byte suffices for most lengths. Longer content is moved afterwards to make room.
    to.push(0);
    let result = write(to)?;

    let length = to.len() - start - 1;
    let width = encoded_len_varint(length as u64);
    if width > 1 {
        to.resize(start + width + length, 0);
        to.copy_within(start + 1..start + 1 + length, start + width);
    }
    if let Some(mut prefix) = to.get_mut(start..start + width) {
        encode_varint(length as u64, &mut prefix);
    }
    Ok(result)
}

/// Writes an object as a message.
struct MessageWriter<'w> {
    message: &'static MessageSchema,
    unknown: UnknownNames,
    to: &'w mut Vec<u8>,
}

impl<'de> DeserializeSeed<'de> for MessageWriter<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        json.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for MessageWriter<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "an object with the fields of {}", self.message.name)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<(), A::Error> {
        // These are bit sets, indexed by the position of the field or oneof in the message.
        let mut seen_fields = 0u64;
        let mut set_oneofs = 0u64;
        let mut unknown_fields = UnknownFields::of(self.message);
        while let Some(name) = object.next_key_seed(FieldName)? {
            let Some((index, field)) = self.message.field_named(&name) else {
                match self.unknown {
                    UnknownNames::Ignored => {
                        object.next_value::<IgnoredAny>()?;
                    }
                    UnknownNames::Checked => unknown_fields.add(&name, object.next_value()?),
                }
                continue;
            };

            if seen_fields & (1 << index) != 0 {
                return Err(A::Error::custom(format_args!(
                    "duplicate field {:?}",
                    field.name
                )));
            }
            seen_fields |= 1 << index;

            let is_given = object.next_value_seed(ValueWriter {
                field,
                is_element: false,
                unknown: self.unknown,
                to: self.to,
            })?;

            if is_given && let Some(oneof) = field.oneof {
                if set_oneofs & (1 << oneof) != 0 {
                    let message = &self.message.name;
                    return Err(A::Error::custom(format_args!(
                        "error parsing {:?}, oneof of {message} is already set",
                        field.name
                    )));
                }
                set_oneofs |= 1 << oneof;
            }
        }
        unknown_fields.check(seen_fields).map_err(A::Error::custom)
    }
}

/// Reads a field name, without copying it unless it has escapes.
struct FieldName;

impl<'de> DeserializeSeed<'de> for FieldName {
    type Value = Cow<'de, str>;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<Self::Value, D::Error> {
        json.deserialize_str(self)
    }
}

impl<'de> Visitor<'de> for FieldName {
    type Value = Cow<'de, str>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the name of a field")
    }

    fn visit_borrowed_str<E: Error>(self, name: &'de str) -> Result<Self::Value, E> {
        Ok(Cow::Borrowed(name))
    }

    fn visit_str<E: Error>(self, name: &str) -> Result<Self::Value, E> {
        Ok(Cow::Owned(name.to_owned()))
    }
}

/// Writes a JSON value as a field. Yields false if the field counts as not given: for null, or an unknown enum name.
struct ValueWriter<'w> {
    field: &'static Field,
    /// True for an element of a list.
    is_element: bool,
    unknown: UnknownNames,
    to: &'w mut Vec<u8>,
}

impl ValueWriter<'_> {
    fn invalid<E: Error>(&self, value: impl fmt::Display) -> E {
        let kind = match self.field.kind {
            _ if self.is_list() => "repeated",
            FieldType::Enum(_) => "enum",
            FieldType::Message(_) => "message",
            scalar => &format!("{scalar:?}").to_lowercase(),
        };
        E::custom(format_args!(
            "invalid value for {kind} field {}: {value}",
            self.field.name
        ))
    }

    /// Returns whether a list must follow.
    fn is_list(&self) -> bool {
        self.field.is_repeated && !self.is_element
    }

    fn key(&mut self, wire_type: WireType) {
        encode_key(self.field.number, wire_type, self.to);
    }

    fn varint(mut self, value: u64) -> bool {
        self.key(WireType::Varint);
        encode_varint(value, self.to);
        true
    }

    fn fixed64(mut self, value: u64) -> bool {
        self.key(WireType::SixtyFourBit);
        self.to.extend_from_slice(&value.to_le_bytes());
        true
    }

    fn integer<E: Error>(self, value: i128, text: impl fmt::Display) -> Result<bool, E> {
        let is_in_range = match self.field.kind {
            _ if self.is_list() => false,
            FieldType::Int32 | FieldType::Enum(_) => i32::try_from(value).is_ok(),
            FieldType::Int64 => i64::try_from(value).is_ok(),
            FieldType::Uint32 => u32::try_from(value).is_ok(),
            FieldType::Uint64 | FieldType::Fixed64 => u64::try_from(value).is_ok(),
            FieldType::Bool | FieldType::String | FieldType::Bytes | FieldType::Message(_) => false,
        };

        match self.field.kind {
            _ if !is_in_range => Err(self.invalid(text)),
            FieldType::Fixed64 => Ok(self.fixed64(value as u64)),
            // Negative numbers are encoded in two's complement with 64 bits.
            _ => Ok(self.varint(value as u64)),
        }
    }

    /// Leaves the field out, which selects the default of its enum.
    fn unknown_enum_name<E: Error>(self, id: EnumId, text: &str) -> Result<bool, E> {
        let is_default = |default: &str| text.is_empty() || text.eq_ignore_ascii_case(default);
        if self.unknown == UnknownNames::Ignored || id.name(0).is_some_and(is_default) {
            return Ok(false);
        }

        let names = Vec::from_iter(id.names()).join(", ");
        Err(self.invalid(format_args!("{text:?} is not one of {names}")))
    }

    /// Parses a number in a string. Integers may have an exponent or a fraction of zero.
    fn parse<E: Error>(self, text: &str) -> Result<bool, E> {
        let quoted = format_args!("{text:?}");
        let value = match text.parse::<i128>() {
            Ok(integer) => Some(integer),
            Err(_) => text.parse().ok().and_then(exact_integer),
        };

        match value {
            Some(value) => self.integer(value, quoted),
            None => Err(self.invalid(quoted)),
        }
    }
}

/// Returns a floating-point number as an integer if it is one exactly.
fn exact_integer(value: f64) -> Option<i128> {
    (value.fract() == 0.0 && value.abs() <= MAX_EXACT).then_some(value as i128)
}

impl<'de> DeserializeSeed<'de> for ValueWriter<'_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<bool, D::Error> {
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for ValueWriter<'_> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a value for the field {}", self.field.name)
    }

    fn visit_unit<E: Error>(self) -> Result<bool, E> {
        if self.is_element {
            Err(self.invalid("null"))
        } else {
            Ok(false)
        }
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<bool, E> {
        if self.field.kind == FieldType::Bool && !self.is_list() {
            Ok(self.varint(u64::from(value)))
        } else {
            Err(self.invalid(value))
        }
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<bool, E> {
        self.integer(value.into(), value)
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<bool, E> {
        self.integer(value.into(), value)
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<bool, E> {
        match exact_integer(value) {
            Some(integer) => self.integer(integer, value),
            None => Err(self.invalid(value)),
        }
    }

    fn visit_str<E: Error>(mut self, text: &str) -> Result<bool, E> {
        match self.field.kind {
            _ if self.is_list() => Err(self.invalid(format_args!("{text:?}"))),
            FieldType::Int32
            | FieldType::Int64
            | FieldType::Uint32
            | FieldType::Uint64
            | FieldType::Fixed64 => self.parse(text),
            FieldType::Enum(id) => match id.number(text) {
                Some(number) => self.integer(number.into(), number),
                None => self.unknown_enum_name(id, text),
            },
            FieldType::String => {
                self.key(WireType::LengthDelimited);
                encode_varint(text.len() as u64, self.to);
                self.to.extend_from_slice(text.as_bytes());
                Ok(true)
            }
            FieldType::Bytes => {
                self.key(WireType::LengthDelimited);
                match delimited(self.to, |to| decode_base64(text, to)) {
                    Ok(()) => Ok(true),
                    Err(NotBase64) => Err(self.invalid(format_args!("{text:?}"))),
                }
            }
            FieldType::Bool | FieldType::Message(_) => Err(self.invalid(format_args!("{text:?}"))),
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<bool, A::Error> {
        if !self.is_list() {
            return Err(self.invalid("a list"));
        }

        loop {
            let element = ValueWriter {
                field: self.field,
                is_element: true,
                unknown: self.unknown,
                to: &mut *self.to,
            };
            if list.next_element_seed(element)?.is_none() {
                return Ok(true);
            }
        }
    }

    fn visit_map<A: MapAccess<'de>>(mut self, object: A) -> Result<bool, A::Error> {
        let FieldType::Message(id) = self.field.kind else {
            return Err(self.invalid("an object"));
        };
        if self.is_list() {
            return Err(self.invalid("an object"));
        }

        // A read within a transaction changes nothing.
        let message = id.get();
        let unknown = match message.name.as_str() {
            "etcdserverpb.RangeRequest" => UnknownNames::Ignored,
            _ => self.unknown,
        };

        self.key(WireType::LengthDelimited);
        delimited(self.to, |to| {
            MessageWriter {
                message,
                unknown,
                to,
            }
            .visit_map(object)
        })?;
        Ok(true)
    }
}

struct NotBase64;

/// Appends the bytes that `text` encodes. Line ends are ignored.
fn decode_base64(text: &str, to: &mut Vec<u8>) -> Result<(), NotBase64> {
    let start = to.len();
    for engine in &ENGINES {
        if engine.decode_vec(text, to).is_ok() {
            return Ok(());
        }
        to.truncate(start);
    }

    if text.contains(['\r', '\n']) {
        decode_base64(&text.replace(['\r', '\n'], ""), to)
    } else {
        Err(NotBase64)
    }
}

#[cfg(test)]
mod tests {
    use crate::etcdserverpb::range_request::SortOrder;
    use crate::etcdserverpb::{RangeRequest, TxnRequest};

    use super::*;
    use crate::json::schema::MethodSchema;

    fn message<M: prost::Message + Default>(method: &str, json: &str) -> Result<M, String> {
        let mut wire = Vec::new();
        let method = MethodSchema::at(&format!("/etcdserverpb.KV/{method}")).unwrap();
        convert(method.input, json.as_bytes(), &mut wire).map_err(|error| error.to_string())?;
        Ok(M::decode(&wire[..]).unwrap())
    }

    fn range(json: &str) -> Result<RangeRequest, String> {
        message("Range", json)
    }

    #[test]
    fn values_may_have_several_forms() {
        let foo = RangeRequest {
            key: "foo".into(),
            limit: 1,
            ..Default::default()
        };
        for limit in ["1", "\"1\"", "1.0", "1e0", "\"1e0\""] {
            assert_eq!(
                range(&format!(r#"{{"key":"Zm9v","limit":{limit}}}"#)).as_ref(),
                Ok(&foo),
                "{limit}"
            );
        }

        for (base64, bytes) in [
            ("//8=", &[0xff, 0xff][..]),
            ("__8=", &[0xff, 0xff]),
            ("Zm8", b"fo"),
            ("Zm9v\\n", b"foo"),
            (r"\/\/8=", &[0xff, 0xff]),
        ] {
            assert_eq!(
                range(&format!(r#"{{"key":"{base64}"}}"#)).unwrap().key,
                bytes,
                "{base64}"
            );
        }

        for order in ["2", "\"DESCEND\""] {
            let request = range(&format!(r#"{{"sortOrder":{order}}}"#)).unwrap();
            assert_eq!(request.sort_order(), SortOrder::Descend, "{order}");
        }
    }

    #[test]
    fn unknown_names_and_null_count_as_not_given() {
        for json in [
            r#"{"KEY":"Zm9v","deep":{"x":[1]}}"#,
            r#"{"key":null}"#,
            r#"{"sort_order":"descend"}"#,
            "{}x",
            " {}",
        ] {
            assert_eq!(range(json), Ok(RangeRequest::default()), "{json}");
        }
    }

    #[test]
    fn integers_are_never_rounded() {
        for limit in [
            "1.5",
            "9007199254740993.0",
            "99999999999999999999",
            "\"x\"",
            "\"\"",
            "\" 1\"",
            "true",
        ] {
            let error = range(&format!(r#"{{"limit":{limit}}}"#)).unwrap_err();
            assert!(
                error.contains("invalid value for int64 field limit: "),
                "{error}"
            );
        }
        assert_eq!(
            range(r#"{"limit":-9223372036854775808}"#).unwrap().limit,
            i64::MIN
        );
    }

    #[test]
    fn errors_name_the_place_and_the_field() {
        for (json, expected) in [
            (
                r#"{"key":5}"#,
                "proto: (line 1:8): invalid value for bytes field key: 5",
            ),
            (
                r#"{"key":"foo!"}"#,
                r#"proto: (line 1:13): invalid value for bytes field key: "foo!""#,
            ),
            (
                r#"{"serializable":1}"#,
                "proto: (line 1:17): invalid value for bool field serializable: 1",
            ),
            (
                r#"{"key":"","key":""}"#,
                r#"proto: (line 1:15): duplicate field "key""#,
            ),
            (
                r#"{"range_end":"","rangeEnd":""}"#,
                r#"proto: (line 1:26): duplicate field "range_end""#,
            ),
            (r#"{"key":"#, "unexpected EOF"),
        ] {
            assert_eq!(range(json).unwrap_err(), expected, "{json}");
        }

        for json in ["null", "[]", "\"x\"", "x", "{'key':1}", r#"{"key":"",}"#] {
            assert!(
                range(json).unwrap_err().starts_with("proto: (line 1:"),
                "{json}"
            );
        }

        let both = r#"{"success":[{"request_put":{},"request_range":{}}]}"#;
        let error = message::<TxnRequest>("Txn", both).unwrap_err();
        assert!(
            error.ends_with("oneof of etcdserverpb.RequestOp is already set"),
            "{error}"
        );

        let object = message::<TxnRequest>("Txn", r#"{"compare":{}}"#).unwrap_err();
        assert!(
            object.ends_with("invalid value for repeated field compare: an object"),
            "{object}"
        );
    }

    #[test]
    fn deeply_nested_objects_are_refused() {
        let nested = |depth: usize| {
            r#"{"success":[{"request_txn":"#.repeat(depth) + "{}" + &"}]}".repeat(depth)
        };
        assert!(message::<TxnRequest>("Txn", &nested(10)).is_ok());
        assert!(
            message::<TxnRequest>("Txn", &nested(1000))
                .unwrap_err()
                .contains("recursion limit")
        );
        let unknown = format!(r#"{{"x":{}1{}}}"#, "[".repeat(100_000), "]".repeat(100_000));
        assert_eq!(
            range(&unknown),
            Ok(RangeRequest::default()),
            "unknown values are skipped without recursion"
        );
    }
}
