use std::time::Duration;

use stentor_client::KeyRange;
use stentor_client::admin::MemberInfo;

use super::{dropped_everywhere, nothing, polled};
use crate::harness::{TestServer, soon};

#[tokio::test(start_paused = true)]
async fn reading_a_snapshot_is_cancel_safe() {
    let server = TestServer::start().await;
    let client = server.client();
    client
        .put_all((0..40).map(|n| (format!("/{n}"), vec![b'x'; 32 << 10])))
        .await
        .unwrap();

    let mut snapshot = client.member("pipe:1").unwrap().snapshot().await.unwrap();
    let mut bytes = 0;
    let mut drops = 0;
    loop {
        match polled(1, snapshot.next()).await {
            // The stream verifies the hash at the end.
            Some(Some(chunk)) => bytes += chunk.unwrap().len(),
            Some(None) => break,
            None => {
                drops += 1;
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
    }

    assert!(bytes > 1 << 20 && drops >= 1, "{bytes} {drops}");
}

#[tokio::test(start_paused = true)]
async fn member_calls_can_be_repeated_after_cancellation() {
    let server = TestServer::start().await;
    let client = server.client();
    let written = server.put("a", "1").await;
    let member = client.member("pipe:1").unwrap();
    let (status, drops) = dropped_everywhere(|| member.status(), nothing()).await;
    assert!(drops >= 1, "{drops}");
    let id = status.unwrap().member;
    let (hash, drops) = dropped_everywhere(|| member.hash_kv(written), nothing()).await;
    assert!(drops >= 1, "{drops}");
    assert_eq!(hash.unwrap(), member.hash_kv(written).await.unwrap());
    let (snapshot, drops) = dropped_everywhere(|| member.snapshot(), nothing()).await;
    assert!(snapshot.is_ok() && drops >= 1, "{drops}");

    let all_is_there =
        async || assert_eq!(client.list(KeyRange::all()).await.unwrap().pairs().len(), 1);
    let (defragmented, drops) = dropped_everywhere(|| member.defragment(), all_is_there).await;
    assert!(
        defragmented.is_ok() && drops >= 1,
        "{defragmented:?} {drops}"
    );
    let leads = async || assert_eq!(member.status().await.unwrap().leader, Some(id));
    let (moved, drops) = dropped_everywhere(|| member.move_leader(id), leads).await;
    assert!(moved.is_ok() && drops >= 1, "{moved:?} {drops}");
}

#[tokio::test(start_paused = true)]
async fn cancelled_disarming_is_atomic() {
    let server = TestServer::with_flags(&["--quota-backend-bytes", "100000"]).await;
    let client = server.client();
    soon(async { while client.put("/a", vec![b'x'; 30_000]).await.is_ok() {} }).await;
    let (alarms, drops) = dropped_everywhere(|| client.alarm_list(), nothing()).await;
    assert!(drops >= 1, "{drops}");
    let [alarm] = alarms.unwrap()[..] else {
        panic!("it is out of space")
    };
    let is_either = async || {
        let left = client.alarm_list().await.unwrap();
        assert!(left.is_empty() || left == [alarm], "{left:?}");
    };
    let (disarmed, drops) = dropped_everywhere(|| client.alarm_disarm(alarm), is_either).await;
    assert!(disarmed.is_ok() && drops >= 1, "{disarmed:?} {drops}");
    assert_eq!(client.alarm_list().await.unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn cancelled_membership_changes_are_atomic() {
    const OLD: &str = "http://127.0.0.1:3380";
    const NEW: &str = "http://127.0.0.1:4380";
    let server = TestServer::start().await;
    let client = server.client();
    let (members, drops) = dropped_everywhere(|| client.member_list(), nothing()).await;
    assert!(members.unwrap().len() == 1 && drops >= 1, "{drops}");
    let learners = async || -> Vec<MemberInfo> {
        client
            .member_list()
            .await
            .unwrap()
            .into_iter()
            .filter(|member| member.is_learner)
            .collect()
    };

    let one_at_most = async || assert!(learners().await.len() <= 1);
    let (added, drops) =
        dropped_everywhere(|| client.member_add([OLD]).learner(), one_at_most).await;
    // Added by the last call or by a dropped one; in that case the address is already in use.
    let [learner] = &learners().await[..] else {
        panic!("{added:?}")
    };
    assert!(
        learner.peer_urls == [OLD] && drops >= 1,
        "{learner:?} {drops}"
    );
    let id = learner.id;

    // The learner has never started.
    let still_learns = async || assert_eq!(learners().await.len(), 1);
    let (promoted, drops) = dropped_everywhere(|| client.member_promote(id), still_learns).await;
    assert!(promoted.is_err() && drops >= 1, "{promoted:?} {drops}");

    let is_either = async || {
        let urls = &learners().await[0].peer_urls;
        assert!(*urls == [OLD] || *urls == [NEW], "{urls:?}");
    };
    let (moved, drops) = dropped_everywhere(|| client.member_update(id, [NEW]), is_either).await;
    assert!(moved.is_ok() && drops >= 1, "{moved:?} {drops}");
    assert_eq!(learners().await[0].peer_urls, [NEW]);

    let (removed, drops) = dropped_everywhere(|| client.member_remove(id), one_at_most).await;
    assert!(
        learners().await.is_empty() && drops >= 1,
        "{removed:?} {drops}"
    );
    client.put("a", "1").await.unwrap();
}
