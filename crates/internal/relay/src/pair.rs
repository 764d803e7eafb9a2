//! Converts key-value pairs and ranges between the types of the client and those of the protocol.

use stentor_client::KeyValue;
use stentor_proto::{KeyRange, RangeEnd, mvccpb};

pub(crate) fn to_wire(pair: &KeyValue) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: pair.key().clone(),
        value: pair.value().clone(),
        create_revision: pair.create_revision().get(),
        mod_revision: pair.mod_revision().get(),
        version: i64::try_from(pair.version()).unwrap_or(i64::MAX),
        lease: pair.lease().map_or(0, |lease| lease.get()),
    }
}

pub(crate) fn to_client_range(range: &KeyRange) -> stentor_client::KeyRange {
    let start = range.start().clone();
    match range.end() {
        RangeEnd::Single => stentor_client::KeyRange::key(start),
        RangeEnd::Before(end) => stentor_client::KeyRange::interval(start, end.clone()),
        RangeEnd::Unbounded => stentor_client::KeyRange::from_key(start),
    }
}
