//! Tests the server with the unmodified crate etcd-client.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use etcd_client::{
    Client, Compare, CompareOp, DeleteOptions, EventType, GetOptions, LeaseTimeToLiveOptions,
    LockOptions, ProclaimOptions, PutOptions, ResignOptions, Txn, TxnOp, WatchOptions, WatchStream,
};
use stentor_harness::process::Server;
use stentor_harness::programs;

async fn start() -> Result<(Server, Client)> {
    let server = Server::start(programs::stentor(), &[])?;
    let client = Client::connect([server.endpoint()], None).await?;
    Ok((server, client))
}

#[tokio::test]
async fn keys_are_written_read_and_deleted() -> Result<()> {
    let (_server, mut client) = start().await?;
    client.put("a", "1", None).await?;
    let put = client
        .put("a", "2", Some(PutOptions::new().with_prev_key()))
        .await?;
    assert_eq!(put.prev_key().context("no previous pair")?.value(), b"1");

    client.put("ab", "3", None).await?;
    let got = client
        .get("a", Some(GetOptions::new().with_prefix()))
        .await?;
    let pairs: Vec<_> = got
        .kvs()
        .iter()
        .map(|kv| (kv.key(), kv.value(), kv.version()))
        .collect();
    assert_eq!(pairs, [(&b"a"[..], &b"2"[..], 2), (b"ab", b"3", 1)]);

    let old = client
        .get("a", Some(GetOptions::new().with_revision(2)))
        .await?;
    assert_eq!(old.kvs()[0].value(), b"1");

    assert_eq!(
        client
            .delete("a", Some(DeleteOptions::new().with_prefix()))
            .await?
            .deleted(),
        2
    );

    let error = client
        .get("a", Some(GetOptions::new().with_revision(99)))
        .await
        .err()
        .context("not refused")?;
    ensure!(
        error
            .to_string()
            .contains("required revision is a future revision"),
        "{error}"
    );
    Ok(())
}

#[tokio::test]
async fn transactions_execute_the_matching_branch() -> Result<()> {
    let (_server, mut client) = start().await?;
    client.put("a", "1", None).await?;
    let txn = Txn::new()
        .when([Compare::value("a", CompareOp::Equal, "1")])
        .and_then([TxnOp::put("a", "2", None), TxnOp::get("a", None)])
        .or_else([TxnOp::delete("a", None)]);
    assert!(client.txn(txn.clone()).await?.succeeded());
    assert_eq!(client.get("a", None).await?.kvs()[0].value(), b"2");
    assert!(!client.txn(txn).await?.succeeded());
    assert_eq!(client.get("a", None).await?.count(), 0);
    Ok(())
}

#[tokio::test]
async fn leases_are_granted_renewed_and_revoked() -> Result<()> {
    let (_server, mut client) = start().await?;
    let id = client.lease_grant(60, None).await?.id();
    client
        .put("held", "x", Some(PutOptions::new().with_lease(id)))
        .await?;

    let (mut keeper, mut responses) = client.lease_keep_alive(id).await?;
    for _ in 0..3 {
        keeper.keep_alive().await?;
        assert_eq!(
            responses
                .message()
                .await?
                .context("the stream ended")?
                .ttl(),
            60
        );
    }

    let left = client
        .lease_time_to_live(id, Some(LeaseTimeToLiveOptions::new().with_keys()))
        .await?;
    assert_eq!(
        (left.granted_ttl(), left.keys()),
        (60, &[b"held".to_vec()][..])
    );

    client.lease_revoke(id).await?;
    assert_eq!(client.get("held", None).await?.count(), 0);
    assert_eq!(client.leases().await?.leases().len(), 0);
    Ok(())
}

async fn locks_and_elections_work(binary: &Path) -> Result<()> {
    let server = Server::start(binary, &[])?;
    let mut client = Client::connect([server.endpoint()], None).await?;
    let one = client.lease_grant(60, None).await?.id();
    let two = client.lease_grant(60, None).await?.id();

    let held = client
        .lock("l", Some(LockOptions::new().with_lease(one)))
        .await?
        .key()
        .to_vec();
    assert_eq!(held, format!("l/{one:x}").into_bytes());

    let mut other = client.clone();
    let waiting = tokio::spawn(async move {
        other
            .lock("l", Some(LockOptions::new().with_lease(two)))
            .await
    });
    client.unlock(held).await?;
    assert_eq!(waiting.await??.key(), format!("l/{two:x}").as_bytes());

    let mut campaign = client.campaign("e", "one", one).await?;
    let leader = campaign.take_leader().context("no leader")?;
    let mut leaders = client.observe("e").await?;

    client
        .proclaim(
            "uno",
            Some(ProclaimOptions::new().with_leader(leader.clone())),
        )
        .await?;
    let observed = leaders.message().await?.context("the stream ended")?;
    ensure!(
        [&b"one"[..], b"uno"].contains(&observed.kv().context("no leader")?.value()),
        "{observed:?}"
    );

    client
        .resign(Some(ResignOptions::new().with_leader(leader)))
        .await?;
    let error = client
        .leader("e")
        .await
        .err()
        .context("there is no leader")?;
    ensure!(error.to_string().contains("election: no leader"), "{error}");
    Ok(())
}

with_each_server!(locks_and_elections_work since 35);

/// Returns the revisions of the next `count` events, which must be puts of the key `hello`.
async fn revisions(watch: &mut WatchStream, count: usize) -> Result<Vec<i64>> {
    let mut revisions = Vec::new();
    while revisions.len() < count {
        let response = watch.message().await?.context("the watch ended")?;
        for event in response.events() {
            ensure!(event.event_type() == EventType::Put, "{event:?}");
            let pair = event.kv().context("an event without a pair")?;
            ensure!(pair.key() == b"hello", "{pair:?}");
            revisions.push(pair.mod_revision());
        }
    }
    Ok(revisions)
}

#[tokio::test]
async fn watches_resume_after_kill_9() -> Result<()> {
    let (mut server, mut client) = start().await?;
    client.put("hello", "world1", None).await?;
    client.put("hello", "world2", None).await?;

    let mut watch = client
        .watch("hello", Some(WatchOptions::new().with_start_revision(1)))
        .await?;
    assert_eq!(revisions(&mut watch, 2).await?, [2, 3]);
    client.put("hello", "world3", None).await?;
    assert_eq!(revisions(&mut watch, 1).await?, [4]);

    server.kill();
    ensure!(
        !matches!(watch.message().await, Ok(Some(_))),
        "received a message from a killed server"
    );

    server.restart()?;
    let mut client = Client::connect([server.endpoint()], None).await?;
    client.put("hello", "world4", None).await?;
    let mut watch = client
        .watch("hello", Some(WatchOptions::new().with_start_revision(5)))
        .await?;
    client.put("hello", "world5", None).await?;
    assert_eq!(revisions(&mut watch, 2).await?, [5, 6]);
    Ok(())
}

#[tokio::test]
async fn maintenance_calls_succeed() -> Result<()> {
    let (_server, mut client) = start().await?;
    client.put("a", "1", None).await?;
    let status = client.status().await?;
    ensure!(
        status.version().starts_with("3.") && status.db_size() > 0 && status.leader() != 0,
        "{status:?}"
    );
    assert_eq!(client.hash_kv(0).await?.hash_revision(), 2);
    client.defragment().await?;
    assert_eq!(client.member_list().await?.members().len(), 1);
    let mut snapshot = client.snapshot().await?;
    let mut bytes = 0;
    while let Some(chunk) = snapshot.message().await? {
        bytes += chunk.blob().len();
    }
    ensure!(bytes > 0, "an empty snapshot");
    Ok(())
}
