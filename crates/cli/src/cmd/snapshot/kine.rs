//! Reads the keys of kine for `snapshot save`, since kine has no snapshots.

use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use stentor_client::raw::{Client, Error};
use stentor_proto::etcdserverpb::{MemberListRequest, RangeRequest, RangeResponse};
use stentor_state::etcd_snapshot::KineKeys;
use tokio::time::timeout;

use crate::failure::{Failure, Result};
use crate::progress::count_bar;
use crate::session::Session;

/// Keys in a response. kine counts the remaining keys for each one, so small pages are slow.
const PAGE: i64 = 2_000;
/// The range of all keys that can be read in pages. kine's database compares keys as text, which can't contain a zero.
const FIRST: &str = "\u{1}";
const END: &str = "\u{10ffff}";

/// Returns whether the server says that it is kine.
pub(super) async fn is_kine(client: &Client, session: &Session) -> bool {
    let list = timeout(
        session.command_timeout,
        client.call(MemberListRequest {
            linearizable: false,
        }),
    )
    .await;
    matches!(list, Ok(Ok(list)) if matches!(&list.members[..], [member] if member.name == "kine" && member.id == 0))
}

/// Returns a snapshot of all keys at kine's current revision, with its hash. The command timeout applies to each page.
pub(super) async fn snapshot(client: &Client, session: &Session) -> Result<Bytes> {
    let range = async |request| {
        let response = timeout(session.command_timeout, client.call(request)).await;
        response.unwrap_or(Err(Error::DeadlineExceeded))
    };
    let count = || RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        count_only: true,
        ..Default::default()
    };
    let revision_of =
        |response: &RangeResponse| response.header.as_ref().map_or(0, |header| header.revision);
    let revision = revision_of(&range(count()).await?);
    let expected = range(RangeRequest {
        revision,
        ..count()
    })
    .await?
    .count;

    let mut keys = KineKeys::default();
    let mut key = Bytes::from(FIRST);
    let bar = count_bar(expected.unsigned_abs(), "reading the keys of kine");
    loop {
        let request = RangeRequest {
            key,
            range_end: END.into(),
            revision,
            limit: PAGE,
            ..Default::default()
        };
        let RangeResponse { kvs, more, .. } = range(request).await?;
        // The next page repeats the last key. Given the usual zero after it, kine would skip some of the next ones.
        key = kvs.last().map(|pair| pair.key.clone()).unwrap_or_default();
        let before = keys.count();
        keys.add(kvs);
        bar.set_position(keys.count() as u64);
        if !more || keys.count() == before {
            break;
        }
    }
    // kine always has keys of its own. Old versions understand only ranges that are directories, and find none here.
    if expected == 0 || i64::try_from(keys.count()) != Ok(expected) {
        let message = format!(
            "kine has listed {} keys and counted {expected}, so the snapshot would be incomplete: \
             start kine 0.17 on the same database, and save from that",
            keys.count()
        );
        return Err(Failure::error(message));
    }
    if revision_of(&range(count()).await?) != revision {
        eprintln!(
            "warning: keys have changed or expired while they were read; the snapshot has revision {revision} of kine"
        );
    }
    let mut snapshot = keys.write(revision, Vec::new()).map_err(Failure::error)?;
    let hash = Sha256::digest(&snapshot);
    snapshot.extend_from_slice(&hash);
    Ok(snapshot.into())
}
