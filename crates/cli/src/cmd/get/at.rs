//! `get --at`: reads keys as they were at a moment.

use stentor_client::history::Moment;
use stentor_proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};

use crate::cmd::client_range;
use crate::failure::Result;
use crate::print::{Format, pair_message, warn_if_unreliable};
use crate::session::Session;

/// Serves a request without sorting and filters from history. The header has only the revision that was read.
pub(super) async fn read(
    request: RangeRequest,
    at: Moment,
    session: &Session,
) -> Result<RangeResponse> {
    let past = session.client()?.history();
    let at = past.resolve(at).await?;
    warn_if_unreliable(at);
    let range = client_range(request.key, request.range_end);
    let header = Some(ResponseHeader {
        revision: at.revision.get(),
        ..Default::default()
    });
    let mut response = RangeResponse {
        header,
        ..Default::default()
    };
    if !request.count_only {
        let scan = past.list(range.clone(), at);
        let mut scan = if request.keys_only {
            scan.keys_only()
        } else {
            scan
        };
        let limit = usize::try_from(request.limit)
            .ok()
            .filter(|limit| *limit > 0)
            .unwrap_or(usize::MAX);
        while let Some(version) = scan.next().await.transpose()? {
            if response.kvs.len() == limit {
                response.more = true;
                break;
            }
            response.kvs.push(pair_message(&version.kv));
        }
    }
    // The count includes the keys beyond the limit. The simple format doesn't show it.
    if request.count_only || response.more && session.printer.format != Format::Simple {
        let mut keys = past.list(range, at).keys_only();
        while keys.next().await.transpose()?.is_some() {
            response.count += 1;
        }
    } else {
        response.count = i64::try_from(response.kvs.len()).unwrap_or(i64::MAX);
    }
    Ok(response)
}
