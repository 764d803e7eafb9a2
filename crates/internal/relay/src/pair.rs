//! Converts key-value pairs of the client to messages of the protocol.

use stentor_client::KeyValue;
use stentor_proto::mvccpb;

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
