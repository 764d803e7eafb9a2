//! Tables of the messages, enums and methods of the protocol, built once from its file descriptors.

use std::collections::HashMap;

use prost::Message as _;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet};

/// Maximum number of fields of a message, so that a set of fields fits into an integer.
const MAX_FIELDS: usize = 64;

/// The file descriptors can't be converted to tables.
#[derive(Debug, thiserror::Error)]
pub enum SchemaError {
    /// The file descriptors are damaged.
    #[error("malformed file descriptors: {0}")]
    Malformed(#[from] prost::DecodeError),
    /// The protocol uses something that can't be converted.
    #[error("the protocol can't be converted to JSON: {0}")]
    Unsupported(String),
}

/// Messages, enums and methods of the services.
#[derive(Debug)]
pub struct Schema {
    messages: Vec<Message>,
    enums: Vec<Enum>,
    methods: HashMap<String, Method>,
}

/// Identifies a message of a [`Schema`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessageId(usize);

/// Identifies an enum of a [`Schema`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EnumId(usize);

/// The messages of a gRPC method.
#[derive(Clone, Copy, Debug)]
pub struct Method {
    /// The request.
    pub input: MessageId,
    /// The answer.
    pub output: MessageId,
    /// True if the client sends any number of messages.
    pub client_streams: bool,
    /// True if the server sends any number of messages.
    pub server_streams: bool,
}

#[derive(Debug)]
pub(crate) struct Message {
    pub(crate) name: String,
    pub(crate) fields: Vec<Field>,
}

#[derive(Debug)]
pub(crate) struct Field {
    pub(crate) number: u32,
    /// Name in `proto/`, which JSON output uses.
    pub(crate) name: String,
    /// Name in lowerCamelCase, which JSON input may use as well.
    pub(crate) json_name: String,
    pub(crate) kind: Kind,
    pub(crate) is_repeated: bool,
    /// Index of the oneof that contains the field.
    pub(crate) oneof: Option<u32>,
}

/// Type of a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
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

impl Kind {
    /// Returns whether the binary format stores values of this type as a varint.
    pub(crate) fn is_varint(self) -> bool {
        !matches!(self, Kind::Fixed64 | Kind::String | Kind::Bytes | Kind::Message(_))
    }
}

#[derive(Debug)]
pub(crate) struct Enum {
    values: Vec<(String, i32)>,
}

impl Schema {
    /// Builds the tables from an encoded `FileDescriptorSet`.
    ///
    /// # Errors
    /// Returns an error if the descriptors are damaged, or use a type that is not supported.
    pub fn new(descriptors: &[u8]) -> Result<Schema, SchemaError> {
        let files = FileDescriptorSet::decode(descriptors)?.file;
        let mut declared = Declared::default();
        for file in &files {
            let scope = format!(".{}", file.package());
            declared.add(&scope, &file.message_type, &file.enum_type);
        }
        let messages = declared.messages.iter().map(|(name, message)| declared.message(name, message));
        let mut schema = Schema {
            messages: messages.collect::<Result<_, _>>()?,
            enums: declared.enums.iter().map(|(_, declared)| Enum::new(declared)).collect(),
            methods: HashMap::new(),
        };
        for (file, service) in files.iter().flat_map(|file| file.service.iter().map(move |service| (file, service))) {
            for method in &service.method {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                let method = Method {
                    input: declared.message_id(method.input_type())?,
                    output: declared.message_id(method.output_type())?,
                    client_streams: method.client_streaming(),
                    server_streams: method.server_streaming(),
                };
                schema.methods.insert(path, method);
            }
        }
        Ok(schema)
    }

    /// Returns the method with a gRPC path such as `/etcdserverpb.KV/Range`.
    pub fn method(&self, path: &str) -> Option<Method> {
        self.methods.get(path).copied()
    }

    /// Returns the message with a full name such as `etcdserverpb.PutRequest`.
    pub fn message_named(&self, name: &str) -> Option<MessageId> {
        self.messages.iter().position(|message| message.name == name).map(MessageId)
    }

    pub(crate) fn message(&self, MessageId(index): MessageId) -> &Message {
        &self.messages[index]
    }

    pub(crate) fn enumeration(&self, EnumId(index): EnumId) -> &Enum {
        &self.enums[index]
    }

    #[cfg(test)]
    pub(crate) fn messages(&self) -> impl Iterator<Item = (MessageId, &Message)> {
        self.messages.iter().enumerate().map(|(index, message)| (MessageId(index), message))
    }
}

impl Message {
    /// Returns the field with this name in either spelling, and its index.
    pub(crate) fn field_named(&self, name: &str) -> Option<(usize, &Field)> {
        self.fields.iter().enumerate().find(|(_, field)| field.name == name || field.json_name == name)
    }

    pub(crate) fn field_numbered(&self, number: u32) -> Option<&Field> {
        self.fields.iter().find(|field| field.number == number)
    }
}

impl Enum {
    fn new(declared: &EnumDescriptorProto) -> Enum {
        Enum { values: declared.value.iter().map(|value| (value.name().to_owned(), value.number())).collect() }
    }

    pub(crate) fn number(&self, name: &str) -> Option<i32> {
        self.values.iter().find(|(known, _)| known == name).map(|(_, number)| *number)
    }

    pub(crate) fn name(&self, number: i32) -> Option<&str> {
        self.values.iter().find(|(_, known)| *known == number).map(|(name, _)| name.as_str())
    }
}

/// The declarations of all files with their full names, which begin with a dot. Their positions are their ids.
#[derive(Default)]
struct Declared<'d> {
    messages: Vec<(String, &'d DescriptorProto)>,
    enums: Vec<(String, &'d EnumDescriptorProto)>,
}

impl<'d> Declared<'d> {
    fn add(&mut self, scope: &str, messages: &'d [DescriptorProto], enums: &'d [EnumDescriptorProto]) {
        self.enums.extend(enums.iter().map(|declared| (format!("{scope}.{}", declared.name()), declared)));
        for message in messages {
            let name = format!("{scope}.{}", message.name());
            self.add(&name, &message.nested_type, &message.enum_type);
            self.messages.push((name, message));
        }
    }

    fn message_id(&self, name: &str) -> Result<MessageId, SchemaError> {
        position(&self.messages, name).map(MessageId)
    }

    fn message(&self, name: &str, message: &DescriptorProto) -> Result<Message, SchemaError> {
        if message.field.len() > MAX_FIELDS {
            return Err(SchemaError::Unsupported(format!("{name} has more than {MAX_FIELDS} fields")));
        }
        let fields = message.field.iter().map(|field| self.field(name, field));
        Ok(Message { name: name.trim_start_matches('.').to_owned(), fields: fields.collect::<Result<_, _>>()? })
    }

    fn field(&self, message: &str, field: &FieldDescriptorProto) -> Result<Field, SchemaError> {
        let kind = match field.r#type() {
            Type::Bool => Kind::Bool,
            Type::Int32 => Kind::Int32,
            Type::Int64 => Kind::Int64,
            Type::Uint32 => Kind::Uint32,
            Type::Uint64 => Kind::Uint64,
            Type::Fixed64 => Kind::Fixed64,
            Type::String => Kind::String,
            Type::Bytes => Kind::Bytes,
            Type::Enum => Kind::Enum(position(&self.enums, field.type_name()).map(EnumId)?),
            Type::Message => Kind::Message(self.message_id(field.type_name())?),
            other => {
                let name = field.name();
                return Err(SchemaError::Unsupported(format!("{message}.{name} has the type {}", other.as_str_name())));
            }
        };
        Ok(Field {
            number: field.number().unsigned_abs(),
            name: field.name().to_owned(),
            json_name: field.json_name().to_owned(),
            kind,
            is_repeated: field.label() == Label::Repeated,
            oneof: field.oneof_index.map(i32::unsigned_abs),
        })
    }
}

fn position<D>(declared: &[(String, D)], name: &str) -> Result<usize, SchemaError> {
    let found = declared.iter().position(|(known, _)| known == name);
    found.ok_or_else(|| SchemaError::Unsupported(format!("{name} is not declared")))
}

#[cfg(test)]
mod tests {
    use stentor_proto::FILE_DESCRIPTORS;

    use super::*;

    #[test]
    fn fields_have_their_types_and_both_names() {
        let schema = Schema::new(FILE_DESCRIPTORS).unwrap();
        let range = schema.method("/etcdserverpb.KV/Range").unwrap();
        let request = schema.message(range.input);
        let (_, end) = request.field_named("rangeEnd").unwrap();
        assert_eq!((end.number, end.name.as_str(), end.kind), (2, "range_end", Kind::Bytes));
        assert!(request.field_named("RangeEnd").is_none());
        let (_, order) = request.field_named("sort_order").unwrap();
        let Kind::Enum(order) = order.kind else { panic!("{order:?}") };
        assert_eq!(
            (schema.enumeration(order).number("DESCEND"), schema.enumeration(order).name(1)),
            (Some(2), Some("ASCEND"))
        );
    }
}
