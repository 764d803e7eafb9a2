//! The hazards of replication, and databases that can't keep a journal.

use std::net::TcpListener;

use stentor_harness::process::{PostgresServer, free_port};

use super::*;

/// Counts the server's processes that wait for something: `SyncRep` for the standby, `transactionid` for a row.
fn waiting(server: &PostgresServer, event: &str) -> Result<usize> {
    Ok(server.sql(&format!("SELECT count(*) FROM pg_stat_activity WHERE wait_event = '{event}'"))?.parse()?)
}

/// Runs a call until it waits for the standby, and cancels that wait.
async fn cancel_wait<T>(mut call: Call<'_, T>, server: &PostgresServer) -> Result<()> {
    run_until(&mut call, || Ok(waiting(server, "SyncRep")? == 1)).await?;
    server.sql("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'")?;
    assert_fails(call.await, ErrorKind::Unconfirmed, "cancelled");
    Ok(())
}

fn contents(reply: &Reply) -> Vec<&[u8]> {
    reply.rows.iter().map(|row| &*row.data).collect()
}

#[tokio::test]
async fn a_visible_row_is_not_reported_before_it_is_replicated() -> Result<()> {
    let Some(programs) = postgresql_or_skip() else { return Ok(()) };
    // These would skip the wait, and hide the warning.
    let mut servers =
        Servers::start_with_standby(&programs, &["synchronous_commit = off", "client_min_messages = error"])?;
    let (mut writer, mut reader) = (Member::join(&servers.url(), 1).await?, Member::join(&servers.url(), 2).await?);
    servers.cut_replication()?;

    cancel_wait(writer.exchange(Some("a")), servers.primary()).await?;
    assert_eq!(servers.sql("SELECT count(*) FROM stentor_rows")?, "1");
    cancel_wait(reader.exchange(None), servers.primary()).await?;
    // A call that finds nothing to change waits too.
    cancel_wait(reader.database.create(Bytes::new()), servers.primary()).await?;

    // A restart exposes the row of a commit that was waiting.
    let server = writer.server;
    let mut call = writer.exchange(Some("b"));
    run_until(&mut call, || Ok(waiting(servers.primary(), "SyncRep")? == 1)).await?;
    servers.primary().restart()?;
    assert_fails(call.await, ErrorKind::Unreachable, "");
    assert_eq!(servers.sql("SELECT count(*) FROM stentor_rows")?, "2");
    cancel_wait(reader.exchange(None), servers.primary()).await?;

    servers.resume_replication()?;
    let reply = writer.exchange(Some("for the previous server")).await?;
    assert!(reply.server != server && !reply.has_appended);
    assert_eq!(contents(&reply), [b"a", b"b"]);
    Ok(())
}

#[tokio::test]
async fn a_member_leaves_a_deposed_primary_whose_rows_differ() -> Result<()> {
    let Some(programs) = postgresql_or_skip() else { return Ok(()) };
    let mut servers = Servers::start_with_standby(&programs, &[])?;
    let url = servers.url();
    let mut member = Member::join(&url, 1).await?;
    member.append("kept").await?;
    servers.cut_replication()?;
    cancel_wait(member.exchange(Some("lost")), servers.primary()).await?;
    // The standby is tried first now, and skipped.
    cancel_wait(member.exchange(None), servers.primary()).await?;
    servers.promote()?;
    servers.set_synchronous(false)?;

    // The first host still answers reads and accepts writes, but an exchange there never ends.
    let mut newcomer = Member::new(&url, 2);
    let mut call = newcomer.exchange(None);
    run_until(&mut call, || Ok(waiting(servers.standby(), "SyncRep")? == 1)).await?;
    drop(call);
    newcomer.read().await?;
    newcomer.append("other").await?;

    let second = "SELECT encode(data, 'escape') FROM stentor_rows WHERE position = 2";
    assert_eq!([servers.standby().sql(second)?, servers.primary().sql(second)?], ["lost", "other"]);
    let reply = member.exchange(Some("late")).await?;
    assert!(reply.server == newcomer.server && !reply.has_appended);
    assert_eq!(contents(&reply), [&b"kept"[..], b"other"]);
    Ok(())
}

#[tokio::test]
async fn retries_do_not_pile_up_behind_a_waiting_commit_or_overlook_it() -> Result<()> {
    let Some(programs) = postgresql_or_skip() else { return Ok(()) };
    let mut servers = Servers::start_with_standby(&programs, &[])?;
    let mut member = Member::join(&servers.url(), 1).await?;
    servers.cut_replication()?;
    run_until(&mut member.exchange(Some("a")), || Ok(waiting(servers.primary(), "SyncRep")? == 1)).await?;
    assert_fails(member.read().await, ErrorKind::Other, "is the synchronous standby down?");
    assert_eq!(waiting(servers.primary(), "transactionid")?, 0);

    // This exchange begins before the append is visible, so its head would lack the row.
    let mut call = member.exchange(None);
    run_until(&mut call, || Ok(waiting(servers.primary(), "transactionid")? == 1)).await?;
    servers.resume_replication()?;
    assert_fails(call.await, ErrorKind::Other, "");
    assert_eq!(contents(&member.read().await?), [b"a"]);
    Ok(())
}

#[tokio::test]
async fn dropped_calls_get_past_a_host_that_does_not_answer() -> Result<()> {
    let Some(programs) = postgresql_or_skip() else { return Ok(()) };
    let servers = Servers::start(&programs, &[])?;
    let silent = TcpListener::bind("127.0.0.1:0")?;
    let url = Servers::url_of(&[silent.local_addr()?.to_string(), servers.addresses().remove(0)]);
    let mut member = Member::new(&format!("{url}?connect_timeout=1"), 1);
    let deadline = Instant::now() + TIMEOUT;
    while !matches!(tokio::time::timeout(Duration::from_millis(500), member.read()).await, Ok(Ok(_))) {
        ensure!(Instant::now() < deadline, "no exchange has succeeded");
    }
    Ok(())
}

#[tokio::test]
async fn an_unfit_database_gets_a_clear_message_and_is_used_once_it_is_fit() -> Result<()> {
    use ErrorKind::{Full, NotDurable, ReadOnly, Refused, Unreachable};

    let Some(programs) = postgresql_or_skip() else { return Ok(()) };
    let mut servers = Servers::start_with_standby(&programs, &[])?;
    let (url, addresses) = (servers.url(), servers.addresses());
    let once = async |url: &str| connect(url, "test").forget(9).await;

    let nowhere = format!("127.0.0.1:{}", free_port());
    assert_fails(once(&Servers::url_of(std::slice::from_ref(&nowhere))).await, Unreachable, &nowhere);
    assert_fails(once(&Servers::url_of(&[nowhere, addresses[1].clone()])).await, ReadOnly, "it is a standby");
    assert_fails(once(&format!("{url}?dbname=missing")).await, Refused, "create it");
    servers.sql("ALTER SCHEMA public OWNER TO postgres; REVOKE CREATE ON SCHEMA public FROM public")?;
    assert_fails(once(&url).await, Refused, "must own the database");
    servers.sql("GRANT CREATE ON SCHEMA public TO stentor")?;

    let mut member = Member::join(&url, 1).await?;
    let changes = [
        ("UPDATE stentor_version SET version = 2", "UPDATE stentor_version SET version = 1", Refused, "version 2"),
        ("ALTER TABLE stentor_rows SET UNLOGGED", "ALTER TABLE stentor_rows SET LOGGED", NotDurable, "SET LOGGED"),
        (
            "ALTER ROLE stentor SET default_transaction_read_only = on",
            "ALTER ROLE stentor RESET ALL",
            ReadOnly,
            "is on",
        ),
    ];
    for (change, repair, kind, text) in changes {
        servers.sql(change)?;
        assert_fails(once(&url).await, kind, text);
        servers.sql(repair)?;
    }

    servers.primary().set("fsync", "off")?;
    assert_fails(member.read().await, NotDurable, "`fsync` is off");
    assert_fails(once(&url).await, NotDurable, "`fsync` is off");
    connect(&url, "test").accept_no_fsync(true).forget(9).await?;
    servers.primary().set("fsync", "on")?;
    member.append("a").await?;

    servers.sql(
        "CREATE FUNCTION no_space() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE disk_full; END';
        CREATE TRIGGER no_space BEFORE INSERT ON stentor_rows FOR EACH ROW EXECUTE FUNCTION no_space()",
    )?;
    assert_fails(member.exchange(Some("b")).await, Full, "more disk space");
    servers.sql("DROP FUNCTION no_space CASCADE")?;
    member.read().await?;
    member.append("c").await?;
    Ok(())
}

#[tokio::test]
async fn the_documented_privileges_suffice_for_existing_tables() -> Result<()> {
    let Some(programs) = postgresql_or_skip() else { return Ok(()) };
    let servers = Servers::start(&programs, &[])?;
    connect(&servers.url(), "test").clusters().await?;
    servers
        .sql("CREATE ROLE guest LOGIN; GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO guest")?;
    let mut member = Member::join(&format!("{}?user=guest", servers.url()), 1).await?;
    member.append("a").await?;
    Ok(member.database.delete().await?)
}
