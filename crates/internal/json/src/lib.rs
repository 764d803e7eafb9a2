//! Converts messages between protobuf and JSON, in the format of etcd's gateway: original field names, bytes in base64,
//! and numbers of 64 bits as strings.
//!
//! Both directions take one pass over the encoded message, guided by the tables in `schema`. Decision 20 in
//! docs/design/decisions says why no library does this.

pub mod from_json;
pub mod schema;
#[cfg(test)]
mod tests;
pub mod to_json;
