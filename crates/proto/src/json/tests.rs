//! Converts random messages in both directions, and compares the results with those of another implementation of
//! protobuf's JSON mapping.

use prost::Message as _;
use prost_reflect::{
    DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, SerializeOptions,
    Value,
};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::FILE_DESCRIPTORS;
use crate::json::schema::MessageId;
use crate::json::to_json::{PieceWriter, Style};
use crate::json::{from_json, to_json};

/// Number of messages of each type.
const CASES: usize = 200;

/// Maximum depth of messages in messages.
const DEPTH: usize = 4;

struct Random {
    random: StdRng,
    /// Number of fields that were set.
    fields: usize,
}

impl Random {
    fn message(&mut self, descriptor: &MessageDescriptor, depth: usize) -> DynamicMessage {
        let mut message = DynamicMessage::new(descriptor.clone());
        for field in descriptor.fields() {
            // The last field of a oneof remains.
            if self.random.random_bool(0.5)
                && (depth < DEPTH || field.kind().as_message().is_none())
            {
                let value = if field.is_list() {
                    let length = self.random.random_range(1..4);
                    Value::List((0..length).map(|_| self.value(&field, depth)).collect())
                } else {
                    self.value(&field, depth)
                };
                message.set_field(&field, value);
                self.fields += 1;
            }
        }
        message
    }

    fn value(&mut self, field: &FieldDescriptor, depth: usize) -> Value {
        // Small and extreme numbers are as likely as others.
        let number = match self.random.random_range(0..4) {
            0 => self.random.random_range(0..3),
            1 => u64::MAX,
            2 => i64::MIN as u64,
            _ => self.random.random(),
        };

        match field.kind() {
            Kind::Bool => Value::Bool(number % 2 == 0),
            Kind::Int32 => Value::I32(number as i32),
            Kind::Int64 => Value::I64(number as i64),
            Kind::Uint32 => Value::U32(number as u32),
            Kind::Uint64 | Kind::Fixed64 => Value::U64(number),
            Kind::Bytes => Value::Bytes(self.bytes().into()),
            Kind::String => Value::String(String::from_utf8_lossy(&self.bytes()).into_owned()),
            Kind::Enum(kind) => {
                let values: Vec<_> = kind.values().map(|value| value.number()).collect();
                Value::EnumNumber(values[number as usize % values.len()])
            }
            Kind::Message(kind) => Value::Message(self.message(&kind, depth + 1)),
            other => panic!("{other:?} is not supported"),
        }
    }

    fn bytes(&mut self) -> Vec<u8> {
        (0..self.random.random_range(0..200))
            .map(|_| self.random.random())
            .collect()
    }
}

/// Returns the JSON representation according to prost-reflect.
fn reference(message: &DynamicMessage, has_proto_names: bool) -> serde_json::Value {
    let options = SerializeOptions::new().use_proto_field_name(has_proto_names);
    message
        .serialize_with_options(serde_json::value::Serializer, &options)
        .unwrap()
}

#[test]
fn all_messages_are_converted_in_both_directions() {
    let pool = DescriptorPool::decode(FILE_DESCRIPTORS).unwrap();
    let mut random = Random {
        random: StdRng::seed_from_u64(1),
        fields: 0,
    };

    let mut types = 0;
    for descriptor in pool.all_messages() {
        let id = MessageId::named(descriptor.full_name()).unwrap();
        let message = id.get();
        types += 1;
        for case in 0..CASES {
            let binary = random.message(&descriptor, 0).encode_to_vec();
            // Fields that are explicitly zero are not encoded.
            let original = DynamicMessage::decode(descriptor.clone(), &binary[..]).unwrap();

            let mut json = Vec::new();
            to_json::convert(id, &binary, Style::Spaced, &mut json).unwrap();
            let written: serde_json::Value = serde_json::from_slice(&json).unwrap();
            assert_eq!(written, reference(&original, true), "{}", message.name);

            let mut pieces = Vec::new();
            let mut received = Vec::new();
            let mut writer = PieceWriter::new(id, binary.len(), Style::Spaced, &mut pieces);
            for piece in binary.chunks(1 + case % 20).chain([&b"next"[..]]) {
                received.extend_from_slice(piece);
                let used = writer.push(&received, &mut pieces).unwrap();
                received.drain(..used);
            }
            assert!(
                writer.is_complete() && pieces == json && received == b"next",
                "{}",
                message.name
            );

            let mut wire = Vec::new();
            let text = reference(&original, case % 2 == 0).to_string();
            let used = from_json::convert(id, text.as_bytes(), &mut wire).unwrap();
            assert_eq!(used, text.len());
            let read = DynamicMessage::decode(descriptor.clone(), &wire[..]).unwrap();
            assert!(read == original, "{text}");
        }
    }

    assert!(
        types > 100 && random.fields > 20_000,
        "{types} types with {} fields",
        random.fields
    );
}
