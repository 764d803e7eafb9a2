//! Reads the keys of kine for `snapshot save`, since kine has no snapshots.

use bytes::Bytes;
use indicatif::ProgressBar;
use sha2::{Digest as _, Sha256};
use stentor_client::raw::{Client, Error};
use stentor_proto::etcdserverpb::{MemberListRequest, RangeRequest, RangeResponse};
use stentor_state::etcd_snapshot::KineKeys;
use tokio::time::timeout;

use crate::failure::{CliFailure, Result};
use crate::progress::count_bar;
use crate::session::Session;

/// Number of keys per request. kine counts all remaining keys for each request, so small pages are slow.
const KEYS_PER_PAGE: i64 = 2_000;
/// Bounds of the range that is read. kine's database compares keys as text, which can't contain a zero byte.
const RANGE_START: &str = "\u{1}";
const RANGE_END: &str = "\u{10ffff}";

/// Returns whether the server says that it is kine.
pub(super) async fn is_kine(client: &Client, session: &Session) -> bool {
    let request = MemberListRequest {
        linearizable: false,
    };
    let Ok(Ok(list)) = timeout(session.command_timeout, client.call(request)).await else {
        return false;
    };
    matches!(&list.members[..], [member] if member.name == "kine" && member.id == 0)
}

/// Returns a snapshot of all keys at kine's current revision, with its hash. The command timeout applies to each page.
pub(super) async fn snapshot(client: &Client, session: &Session) -> Result<Bytes> {
    let revision = current_revision(client, session).await?;
    let expected_count = read_range(client, session, count_all(revision))
        .await?
        .count;

    let bar = count_bar(expected_count.unsigned_abs(), "reading the keys of kine");
    let keys = read_keys(client, session, revision, &bar).await?;

    // A count of zero is wrong too, since kine always has some internal keys. Old versions report zero because they
    // only understand ranges that are directories.
    if expected_count == 0 || i64::try_from(keys.count()) != Ok(expected_count) {
        let message = format!(
            "kine has listed {} keys and counted {expected_count}, so the snapshot would be incomplete: \
             start kine 0.17 on the same database, and save from that",
            keys.count()
        );
        return Err(CliFailure::error(message));
    }

    if current_revision(client, session).await? != revision {
        eprintln!(
            "warning: keys have changed or expired while they were read; the snapshot has revision {revision} of kine"
        );
    }

    let mut snapshot = keys
        .write(revision, Vec::new())
        .map_err(CliFailure::error)?;
    let hash = Sha256::digest(&snapshot);
    snapshot.extend_from_slice(&hash);
    Ok(snapshot.into())
}

/// Reads all keys at a revision, page by page.
async fn read_keys(
    client: &Client,
    session: &Session,
    revision: i64,
    bar: &ProgressBar,
) -> Result<KineKeys, Error> {
    let mut keys = KineKeys::default();
    let mut key = Bytes::from(RANGE_START);
    loop {
        let request = RangeRequest {
            key,
            range_end: RANGE_END.into(),
            revision,
            limit: KEYS_PER_PAGE,
            ..Default::default()
        };
        let RangeResponse { kvs, more, .. } = read_range(client, session, request).await?;

        // Start the next page at the last key, which is thus read twice. The usual way of appending a zero byte would
        // make kine skip keys.
        key = kvs.last().map(|pair| pair.key.clone()).unwrap_or_default();

        let count_before = keys.count();
        keys.add(kvs);
        bar.set_position(keys.count() as u64);
        if !more || keys.count() == count_before {
            return Ok(keys);
        }
    }
}

async fn current_revision(client: &Client, session: &Session) -> Result<i64, Error> {
    let response = read_range(client, session, count_all(0)).await?;
    Ok(response.header.map_or(0, |header| header.revision))
}

/// Returns a request for the number of keys at a revision, which is 0 for the current one.
fn count_all(revision: i64) -> RangeRequest {
    RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        revision,
        count_only: true,
        ..Default::default()
    }
}

/// Sends a request with the command timeout.
async fn read_range(
    client: &Client,
    session: &Session,
    request: RangeRequest,
) -> Result<RangeResponse, Error> {
    let response = timeout(session.command_timeout, client.call(request)).await;
    response.unwrap_or(Err(Error::DeadlineExceeded))
}
