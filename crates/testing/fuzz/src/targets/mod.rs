//! Fuzz targets, grouped by the origin of their input.

mod checkpoint;
mod config;
mod connection;
mod data_format;
mod error_text;
mod etcd_snapshot;
mod gateway_json;
mod http2;
mod journal_row;
mod log_entry;
mod log_segment;
mod peer_message;
mod position;
mod range;
mod record;
mod responses;
mod snapshot;
mod snapshot_file;
mod store;
mod stored;
mod tombstones;
mod torn_log;

pub use checkpoint::INDEX_CHECKPOINT;
pub use config::{CONFIG_FILE, CONFIG_FLAGS};
pub use connection::CONNECTION;
pub use data_format::DATA_FORMAT;
pub use error_text::ERROR_TEXT;
pub use etcd_snapshot::ETCD_SNAPSHOT;
pub use gateway_json::GATEWAY_JSON;
pub use journal_row::JOURNAL_ROW;
pub use log_entry::LOG_ENTRY;
pub use log_segment::LOG_SEGMENT;
pub use peer_message::PEER_MESSAGE;
pub use position::POSITION;
pub use range::KEY_RANGE;
pub use record::HISTORY_RECORD;
pub use responses::RESPONSES;
pub use snapshot::SNAPSHOT;
pub use snapshot_file::SNAPSHOT_FILE;
pub use stored::STORED_RECORDS;
pub use tombstones::TOMBSTONES;
pub use torn_log::TORN_LOG;

use crate::Target;

/// Every fuzz target.
pub const ALL: &[&Target] = &[
    &RESPONSES,
    &CONFIG_FILE,
    &CONFIG_FLAGS,
    &CONNECTION,
    &DATA_FORMAT,
    &ERROR_TEXT,
    &ETCD_SNAPSHOT,
    &GATEWAY_JSON,
    &HISTORY_RECORD,
    &INDEX_CHECKPOINT,
    &JOURNAL_ROW,
    &KEY_RANGE,
    &LOG_ENTRY,
    &LOG_SEGMENT,
    &PEER_MESSAGE,
    &POSITION,
    &SNAPSHOT,
    &SNAPSHOT_FILE,
    &STORED_RECORDS,
    &TOMBSTONES,
    &TORN_LOG,
];
