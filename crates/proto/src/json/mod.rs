//! Converts messages between protobuf and JSON, in the format of etcd's gateway: original field names, bytes in base64,
//! and numbers of 64 bits as strings.
//!
//! Both directions take one pass over the encoded message, guided by the tables in `schema`. Libraries would hold
//! the whole message in memory.

pub mod from_json;
mod ignored;
pub mod schema;
#[cfg(test)]
mod tests;
pub mod to_json;
