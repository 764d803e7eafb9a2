//! Put and delete workloads.

use anyhow::Result;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde::Deserialize;
use stentor_proto::etcdserverpb::DeleteRangeRequest;

use super::Order;
use crate::clients::{Work, WorkUnit};
use crate::scan::{Answer, Malformed};
use crate::wire::{Keys, TIMESTAMP_BYTES, Template, stamped_value};

/// Puts with a timestamp in their values.
pub struct Puts {
    template: Template,
    order: Order,
}

impl Puts {
    /// Writes the keys in order.
    ///
    /// # Errors
    /// Values are too small for a timestamp.
    pub fn in_turn(keys: Keys, value_size: usize) -> Result<Puts> {
        Ok(Puts { template: Template::put(&keys, value_size)?, order: Order::InTurn })
    }

    /// Writes random keys.
    ///
    /// # Errors
    /// As [`Puts::in_turn`].
    pub fn random(keys: Keys, value_size: usize) -> Result<Puts> {
        Ok(Puts { order: Order::Random, ..Puts::in_turn(keys, value_size)? })
    }
}

impl Work for Puts {
    fn method(&self) -> &'static str {
        "etcdserverpb.KV/Put"
    }

    fn request(&self, turn: WorkUnit) -> Bytes {
        self.template.fill([self.order.of(turn)], turn.start)
    }

    fn is_right(&self, _turn: WorkUnit, answer: &Answer) -> bool {
        answer.revision > 1
    }
}

/// Puts of random keys through the JSON gateway.
pub struct JsonPuts {
    keys: Keys,
    value: Vec<u8>,
}

/// The checked part of the gateway's response.
#[derive(Deserialize)]
struct JsonAnswer {
    header: JsonHeader,
}

#[derive(Deserialize)]
struct JsonHeader {
    revision: String,
}

impl JsonPuts {
    /// Writes random keys.
    ///
    /// # Errors
    /// Values are too small for a timestamp.
    pub fn random(keys: Keys, value_size: usize) -> Result<JsonPuts> {
        Ok(JsonPuts { keys, value: stamped_value(value_size)? })
    }
}

impl Work for JsonPuts {
    fn method(&self) -> &'static str {
        "v3/kv/put"
    }

    fn request(&self, turn: WorkUnit) -> Bytes {
        let key = BASE64_STANDARD.encode(self.keys.get(Order::Random.of(turn)));
        let rest = self.value.get(TIMESTAMP_BYTES..).unwrap_or_default();
        let value = BASE64_STANDARD.encode([&turn.start.to_le_bytes(), rest].concat());
        format!(r#"{{"key":"{key}","value":"{value}"}}"#).into()
    }

    fn read(&self, message: &[u8], answer: &mut Answer) -> Result<(), Malformed> {
        let json: JsonAnswer = serde_json::from_slice(message).map_err(|_| Malformed::Json)?;
        answer.bytes += message.len() as u64;
        answer.revision = json.header.revision.parse().map_err(|_| Malformed::Json)?;
        Ok(())
    }

    fn is_right(&self, _turn: WorkUnit, answer: &Answer) -> bool {
        answer.revision > 1
    }
}

/// Deletes existing keys in order.
pub struct Deletes {
    template: Template,
}

impl Deletes {
    /// Deletes each key once.
    ///
    /// # Errors
    /// The keys don't form a template.
    pub fn new(keys: &Keys) -> Result<Deletes> {
        let build = |mut key: Vec<Vec<u8>>| DeleteRangeRequest {
            key: key.pop().unwrap_or_default().into(),
            ..Default::default()
        };
        Ok(Deletes { template: Template::new(keys, 1, build)? })
    }
}

impl Work for Deletes {
    fn method(&self) -> &'static str {
        "etcdserverpb.KV/DeleteRange"
    }

    fn request(&self, turn: WorkUnit) -> Bytes {
        self.template.fill([turn.number], 0)
    }

    fn is_right(&self, turn: WorkUnit, answer: &Answer) -> bool {
        answer.second == i64::from(turn.number < self.template.keys().count())
    }
}
