//! Reads of the past.

use stentor_proto::historypb::history_client::HistoryClient;
use stentor_proto::historypb::{Moment, RangeAtRequest};
use tonic::Status;
use tonic::transport::Channel;

/// Returns the value that a key had at a moment, or has now.
pub(crate) async fn value_at(
    channel: Channel,
    key: &'static str,
    at: Option<Moment>,
) -> Result<String, Status> {
    let request = RangeAtRequest {
        key: key.into(),
        at,
        ..Default::default()
    };
    let found = HistoryClient::new(channel)
        .range_at(request)
        .await?
        .into_inner();
    Ok(String::from_utf8(found.versions[0].kv.clone().unwrap().value.into()).unwrap())
}
