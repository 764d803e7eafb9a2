//! Tables of the messages, enums and methods of the protocol, built once from its file descriptors.
//!
//! The descriptors are compiled in. If they have something that can't be converted, the first use panics, and so does
//! every test of the conversion.

use std::collections::HashMap;
use std::sync::LazyLock;

use prost::Message as _;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto,
    FileDescriptorSet,
};

use crate::FILE_DESCRIPTORS;

/// Maximum number of fields of a message, so that a set of fields fits into an integer.
const MAX_FIELDS: usize = 64;
const _: () = assert!(MAX_FIELDS <= u64::BITS as usize);

static SCHEMA: LazyLock<Schema> = LazyLock::new(Schema::new);

struct Schema {
    messages: Vec<MessageSchema>,
    /// The names and numbers of each enum.
    enums: Vec<Vec<(String, i32)>>,
    methods: HashMap<String, MethodSchema>,
}

/// Identifies a message of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessageId(usize);

/// Identifies an enum of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EnumId(usize);

/// The messages of a gRPC method.
#[derive(Clone, Copy, Debug)]
pub struct MethodSchema {
    /// The request.
    pub input: MessageId,
    /// The response.
    pub output: MessageId,
    /// True if the client sends any number of messages.
    pub client_streams: bool,
    /// True if the server sends any number of messages.
    pub server_streams: bool,
}

#[derive(Debug)]
pub(super) struct MessageSchema {
    pub(super) name: String,
    pub(super) fields: Vec<Field>,
}

#[derive(Debug)]
pub(super) struct Field {
    pub(super) number: u32,
    /// Name in `proto/`, which JSON output uses.
    pub(super) name: String,
    /// Name in lowerCamelCase, which JSON input may use as well.
    pub(super) json_name: String,
    /// Name in the form of [`fold`].
    pub(super) folded_name: String,
    pub(super) kind: FieldType,
    pub(super) is_repeated: bool,
    /// Index of the oneof that contains the field.
    pub(super) oneof: Option<u32>,
}

/// Type of a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FieldType {
    Bool,
    Int32,
    Int64,
    Uint32,
    Uint64,
    Fixed64,
    String,
    Bytes,
    Enum(EnumId),
    Message(MessageId),
}

impl FieldType {
    /// Returns whether the binary format stores values of this type as a varint.
    pub(super) fn is_varint(self) -> bool {
        !matches!(
            self,
            FieldType::Fixed64 | FieldType::String | FieldType::Bytes | FieldType::Message(_)
        )
    }
}

impl Schema {
    fn new() -> Schema {
        let Ok(FileDescriptorSet { file: files }) = FileDescriptorSet::decode(FILE_DESCRIPTORS)
        else {
            panic!("the file descriptors are damaged");
        };

        // All types get their ids first, since a field may refer to a type that is declared later.
        let mut declared = Declared::default();
        for file in &files {
            declared.add(file.package(), &file.message_type, &file.enum_type);
        }

        let messages = declared
            .messages
            .iter()
            .map(|(name, message)| declared.message(name, message));
        let enums = declared.enums.iter().map(|(_, declared)| {
            declared
                .value
                .iter()
                .map(|value| (value.name().to_owned(), value.number()))
                .collect()
        });
        Schema {
            messages: messages.collect(),
            enums: enums.collect(),
            methods: declared.methods(&files),
        }
    }
}

impl MethodSchema {
    /// Returns the method with a gRPC path such as `/etcdserverpb.KV/Range`.
    pub fn at(path: &str) -> Option<MethodSchema> {
        SCHEMA.methods.get(path).copied()
    }
}

impl MessageId {
    /// Returns the message with a full name such as `etcdserverpb.PutRequest`.
    pub fn named(name: &str) -> Option<MessageId> {
        SCHEMA
            .messages
            .iter()
            .position(|message| message.name == name)
            .map(MessageId)
    }

    pub(super) fn get(self) -> &'static MessageSchema {
        &SCHEMA.messages[self.0]
    }
}

impl MessageSchema {
    /// Returns the field with this name in either spelling, and its index.
    pub(super) fn field_named(&self, name: &str) -> Option<(usize, &Field)> {
        self.fields
            .iter()
            .enumerate()
            .find(|(_, field)| field.name == name || field.json_name == name)
    }

    pub(super) fn field_numbered(&self, number: u32) -> Option<&Field> {
        self.fields.iter().find(|field| field.number == number)
    }
}

impl EnumId {
    pub(super) fn number(&self, name: &str) -> Option<i32> {
        SCHEMA.enums[self.0]
            .iter()
            .find(|(known, _)| known == name)
            .map(|(_, number)| *number)
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        SCHEMA.enums[self.0].iter().map(|(name, _)| name.as_str())
    }

    pub(super) fn name(&self, number: i32) -> Option<&str> {
        SCHEMA.enums[self.0]
            .iter()
            .find(|(_, known)| *known == number)
            .map(|(name, _)| name.as_str())
    }
}

/// The declarations of all files with their full names. Their positions are their ids.
#[derive(Default)]
struct Declared<'d> {
    messages: Vec<(String, &'d DescriptorProto)>,
    enums: Vec<(String, &'d EnumDescriptorProto)>,
}

impl<'d> Declared<'d> {
    fn add(
        &mut self,
        scope: &str,
        messages: &'d [DescriptorProto],
        enums: &'d [EnumDescriptorProto],
    ) {
        for declared in enums {
            let name = format!("{scope}.{}", declared.name());
            self.enums.push((name, declared));
        }

        for message in messages {
            let name = format!("{scope}.{}", message.name());
            self.add(&name, &message.nested_type, &message.enum_type);
            self.messages.push((name, message));
        }
    }

    /// Returns the methods of all services by their gRPC paths.
    fn methods(&self, files: &[FileDescriptorProto]) -> HashMap<String, MethodSchema> {
        let mut methods = HashMap::new();
        for file in files {
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    let method = MethodSchema {
                        input: self.message_id(method.input_type()),
                        output: self.message_id(method.output_type()),
                        client_streams: method.client_streaming(),
                        server_streams: method.server_streaming(),
                    };
                    methods.insert(path, method);
                }
            }
        }
        methods
    }

    fn message_id(&self, name: &str) -> MessageId {
        MessageId(position(&self.messages, name))
    }

    fn message(&self, name: &str, message: &DescriptorProto) -> MessageSchema {
        assert!(
            message.field.len() <= MAX_FIELDS,
            "{name} has more than {MAX_FIELDS} fields"
        );

        MessageSchema {
            name: name.to_owned(),
            fields: message
                .field
                .iter()
                .map(|field| self.field(field))
                .collect(),
        }
    }

    fn field(&self, field: &FieldDescriptorProto) -> Field {
        let kind = match field.r#type() {
            Type::Bool => FieldType::Bool,
            Type::Int32 => FieldType::Int32,
            Type::Int64 => FieldType::Int64,
            Type::Uint32 => FieldType::Uint32,
            Type::Uint64 => FieldType::Uint64,
            Type::Fixed64 => FieldType::Fixed64,
            Type::String => FieldType::String,
            Type::Bytes => FieldType::Bytes,
            Type::Enum => FieldType::Enum(EnumId(position(&self.enums, field.type_name()))),
            Type::Message => FieldType::Message(self.message_id(field.type_name())),
            other => panic!(
                "the field {} has the unsupported type {other:?}",
                field.name()
            ),
        };

        Field {
            number: field.number().unsigned_abs(),
            name: field.name().to_owned(),
            json_name: field.json_name().to_owned(),
            folded_name: fold(field.name()),
            kind,
            is_repeated: field.label() == Label::Repeated,
            oneof: field.oneof_index.map(i32::unsigned_abs),
        }
    }
}

/// Returns a name in lower case and without separators, so that `range_end` and `Range-End` are equal.
pub(super) fn fold(name: &str) -> String {
    name.chars()
        .filter(|c| c.is_alphanumeric())
        .map(|c| c.to_ascii_lowercase())
        .collect()
}

/// Resolves a reference to a type, which is its full name after a dot.
fn position<D>(declared: &[(String, D)], reference: &str) -> usize {
    let name = reference.trim_start_matches('.');
    declared
        .iter()
        .position(|(known, _)| known == name)
        .unwrap_or_else(|| panic!("{name} is not declared"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_have_their_types_and_both_names() {
        let range = MethodSchema::at("/etcdserverpb.KV/Range").unwrap();
        let request = range.input.get();
        let (_, end) = request.field_named("rangeEnd").unwrap();
        assert_eq!(
            (end.number, end.name.as_str(), end.kind),
            (2, "range_end", FieldType::Bytes)
        );
        assert!(request.field_named("RangeEnd").is_none());

        let (_, order) = request.field_named("sort_order").unwrap();
        let FieldType::Enum(order) = order.kind else {
            panic!("{order:?}")
        };
        assert_eq!(
            (order.number("DESCEND"), order.name(1)),
            (Some(2), Some("ASCEND"))
        );
    }
}
