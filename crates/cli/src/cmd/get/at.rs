//! `get --at`: reads keys as they were at a moment.

use stentor_client::history::Moment;
use stentor_proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};

use crate::cmd::client_range;
use crate::failure::Result;
use crate::print::{OutputFormat, pair_message, warn_if_unreliable};
use crate::session::Session;

/// Serves a range request from the history. Sorting and filters aren't supported. The response's header has only the
/// revision that was read.
pub(super) async fn read(
    request: RangeRequest,
    at: Moment,
    session: &Session,
) -> Result<RangeResponse> {
    let session = &session.with_longest_history().await;
    let history = session.client()?.history();
    let at = history.resolve(at).await?;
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
        let mut scan = history.list(range.clone(), at);
        if request.keys_only {
            scan = scan.keys_only();
        }
        let limit = match usize::try_from(request.limit) {
            Ok(limit @ 1..) => limit,
            _ => usize::MAX,
        };

        while let Some(version) = scan.next().await.transpose()? {
            if response.kvs.len() == limit {
                response.more = true;
                break;
            }
            response.kvs.push(pair_message(&version.kv));
        }
    }

    // The count includes the keys beyond the limit, which takes another scan. Skip that scan for the simple format,
    // which doesn't show the count.
    let shows_count = session.printer.format != OutputFormat::Simple;
    let needs_full_count = request.count_only || (response.more && shows_count);
    if needs_full_count {
        let mut keys = history.list(range, at).keys_only();
        while keys.next().await.transpose()?.is_some() {
            response.count += 1;
        }
    } else {
        response.count = i64::try_from(response.kvs.len()).unwrap_or(i64::MAX);
    }
    Ok(response)
}
