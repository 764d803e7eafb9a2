//! Converts messages between protobuf and JSON, in the format of etcd's gateway: original field names, bytes in base64,
//! and numbers of 64 bits as strings.
//!
//! Both directions take one pass over the encoded message, guided by a [`Schema`](schema::Schema).

pub mod from_json;
#[cfg(test)]
mod round_trip;
pub mod schema;
pub mod to_json;
