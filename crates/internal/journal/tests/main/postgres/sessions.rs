//! Sessions that members abandon, and those of others that slow them down.

use stentor_harness::process::Running;

use super::*;

/// Gives up many calls whose commits wait for the standby. Each has a heartbeat of its own, so none waits for a lock.
pub(super) async fn retry_without_standby(servers: &mut Servers, url: &str) -> Result<()> {
    let mut member = Member::join(url, 10).await?;
    servers.cut_replication()?;
    cancel_wait(member.exchange(None), servers.primary()).await?;
    let mut previous = String::new();
    for _ in 0..5 {
        member.id += 1;
        let is_replaced = || {
            let found = servers
                .sql("SELECT backend_xid FROM pg_stat_activity WHERE wait_event = 'SyncRep'")?;
            Ok(found.lines().count() == 1
                && std::mem::replace(&mut previous, found.clone()) != found)
        };
        run_until(&mut member.exchange(None), is_replaced).await?;
    }
    servers.resume_replication()?;
    member.recover().await?;
    Ok(())
}

/// Loses a member whose append has locked the head, and lets another one append.
pub(super) async fn vanish(servers: &mut Servers, address: &str) -> Result<()> {
    let link = Proxy::start(address)?;
    let mut lost = Member::join(&Servers::url_of(&[link.endpoint()]), 1).await?;
    let mut other = Member::join(&Servers::url_of(&[address.to_owned()]), 2).await?;
    // The message `Sync`.
    link.sever("never committed", 5);
    let is_stuck = "SELECT count(*) FROM pg_stat_activity WHERE backend_xid IS NOT NULL AND wait_event = 'ClientRead'";
    run_until(&mut lost.exchange(Some("never committed")), || {
        Ok(servers.sql(is_stuck)? == "1")
    })
    .await?;
    drop(lost);
    if other.append("a").await.is_err() {
        other.read().await?;
        other.append("a").await?;
    }
    assert_eq!(contents(&other.read().await?), [b"a"]);
    Ok(())
}

#[tokio::test]
async fn sessions_do_not_pile_up_while_the_standby_is_down() -> Result<()> {
    let Some(programs) = postgresql_or_skip() else {
        return Ok(());
    };
    let mut servers = Servers::start_with_standby(&programs, &[])?;
    // Such a role can neither see nor end the sessions of its user.
    servers.sql("CREATE ROLE guest LOGIN IN ROLE stentor; ALTER ROLE guest SET role = stentor")?;
    let url = servers.url() + "?user=guest";
    retry_without_standby(&mut servers, &url).await
}

#[tokio::test]
async fn a_member_that_vanishes_within_an_append_does_not_keep_the_head_locked() -> Result<()> {
    let Some(programs) = postgresql_or_skip() else {
        return Ok(());
    };
    let mut servers = Servers::start(&programs, &[])?;
    let address = servers.primary().address();
    vanish(&mut servers, &address).await
}

#[tokio::test]
async fn a_session_that_holds_back_vacuum_is_named_and_left_alone() -> Result<()> {
    let Some(programs) = postgresql_or_skip() else {
        return Ok(());
    };
    let mut servers = Servers::start(&programs, &[])?;
    let mut member = Member::join(&servers.url(), 1).await?;
    let mut warning = async || {
        skip(Duration::from_secs(60)).await;
        member.read().await.map(|_| member.database.warning())
    };

    for (user, begin) in [
        ("postgres", "ISOLATION LEVEL REPEATABLE READ; SELECT"),
        ("stentor", "; SELECT txid_current()"),
    ] {
        let url = format!("{}?user={user}&application_name=report", servers.url());
        let mut report = Running::start(servers.primary().command("psql").arg(url));
        report.say(&format!("BEGIN {begin}; SELECT 'begun';"));
        report.find_line("result", |line| line.contains("begun").then_some(()));
        assert_eq!(warning().await?, None);

        servers.sql(
            "DO 'BEGIN FOR n IN 1..1000 LOOP PERFORM txid_current(); COMMIT; END LOOP; END'",
        )?;
        let named = warning().await?.unwrap_or_default();
        assert!(
            named.contains(&format!(
                r#"(user {user}, application "report") holds back vacuum"#
            )),
            "{named}"
        );

        assert_eq!(report.finish("COMMIT;").code, 0);
        assert_eq!(warning().await?, None);
    }
    Ok(())
}
