//! The hazards of replication, and databases that can't keep a journal.

use std::net::TcpListener;

use stentor_harness::network::Mode;
use stentor_harness::process::free_port;

use super::*;

#[tokio::test]
async fn a_visible_row_is_not_reported_before_it_is_replicated() -> Result<()> {
    let Some(programs) = postgresql_or_skip() else {
        return Ok(());
    };
    // These would skip the wait, and hide the warning.
    let mut servers = Servers::start_with_standby(
        &programs,
        &["synchronous_commit = off", "client_min_messages = error"],
    )?;
    let (mut writer, mut reader) = (
        Member::join(&servers.url(), 1).await?,
        Member::join(&servers.url(), 2).await?,
    );
    servers.cut_replication()?;

    cancel_wait(writer.exchange(Some("a")), servers.primary()).await?;
    assert_eq!(servers.sql("SELECT count(*) FROM stentor_rows")?, "1");
    cancel_wait(reader.exchange(None), servers.primary()).await?;
    // A call that finds nothing to change waits too.
    cancel_wait(reader.database.create(Bytes::new()), servers.primary()).await?;

    // A restart exposes the row of a commit that was waiting.
    let server = writer.server;
    let mut call = writer.exchange(Some("b"));
    run_until(
        &mut call,
        || Ok(waiting(servers.primary(), "SyncRep")? == 1),
    )
    .await?;
    servers.primary().restart()?;
    assert_fails(call.await, DatabaseErrorKind::Unreachable, "");
    assert_eq!(servers.sql("SELECT count(*) FROM stentor_rows")?, "2");
    cancel_wait(reader.exchange(None), servers.primary()).await?;

    servers.resume_replication()?;
    let response = writer.exchange(Some("for the previous server")).await?;
    assert!(response.server != server && !response.has_appended);
    assert_eq!(contents(&response), [b"a", b"b"]);
    Ok(())
}

#[tokio::test]
async fn a_member_leaves_a_deposed_primary_whose_rows_differ() -> Result<()> {
    let Some(programs) = postgresql_or_skip() else {
        return Ok(());
    };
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

    // The first host still serves reads and accepts writes, but an exchange there never ends.
    let link = Proxy::start(&servers.primary().address())?;
    link.set(Mode::Down);
    let mut newcomer = Member::new(
        &Servers::url_of(&[servers.standby().address(), link.endpoint()]),
        2,
    );
    run_until(&mut newcomer.exchange(None), || {
        Ok(waiting(servers.standby(), "SyncRep")? == 1)
    })
    .await?;
    // It is left although it responds much sooner than the new primary.
    link.set(Mode::Slow(Duration::from_millis(40)));
    let deadline = Instant::now() + TIMEOUT;
    while !matches!(
        tokio::time::timeout(Duration::from_secs(2), newcomer.read()).await,
        Ok(Ok(_))
    ) {
        ensure!(
            Instant::now() < deadline,
            "the member stays with the deposed primary"
        );
    }
    newcomer.append("other").await?;

    let second = "SELECT encode(data, 'escape') FROM stentor_rows WHERE position = 2";
    assert_eq!(
        [
            servers.standby().sql(second)?,
            servers.primary().sql(second)?
        ],
        ["lost", "other"]
    );
    servers.standby().stop();
    let response = member.exchange(Some("late")).await?;
    assert!(response.server == newcomer.server && !response.has_appended);
    assert_eq!(contents(&response), [&b"kept"[..], b"other"]);
    Ok(())
}

#[tokio::test]
async fn retries_do_not_pile_up_behind_a_waiting_commit_or_overlook_it() -> Result<()> {
    let Some(programs) = postgresql_or_skip() else {
        return Ok(());
    };
    let mut servers = Servers::start_with_standby(&programs, &[])?;
    // A member that may not end its abandoned sessions.
    servers.sql("REVOKE ALL ON FUNCTION pg_terminate_backend FROM public")?;
    let mut member = Member::join(&servers.url(), 1).await?;
    servers.cut_replication()?;
    run_until(&mut member.exchange(Some("a")), || {
        Ok(waiting(servers.primary(), "SyncRep")? == 1)
    })
    .await?;
    assert_fails(
        member.read().await,
        DatabaseErrorKind::Other,
        "is the synchronous standby down?",
    );
    assert_eq!(waiting(servers.primary(), "transactionid")?, 0);

    // This exchange begins before the append is visible, so its head would lack the row.
    let mut call = member.exchange(None);
    run_until(&mut call, || {
        Ok(waiting(servers.primary(), "transactionid")? == 1)
    })
    .await?;
    servers.resume_replication()?;
    assert_fails(call.await, DatabaseErrorKind::Other, "");
    assert_eq!(contents(&member.read().await?), [b"a"]);
    Ok(())
}

#[tokio::test]
async fn nobody_waits_for_a_host_that_does_not_respond() -> Result<()> {
    let Some(programs) = postgresql_or_skip() else {
        return Ok(());
    };
    let servers = Servers::start(&programs, &[])?;
    let silent = TcpListener::bind("127.0.0.1:0")?;
    let link = Proxy::start(&servers.addresses()[0])?;
    let url = Servers::url_of(&[silent.local_addr()?.to_string(), link.endpoint()])
        + "?connect_timeout=3600";
    let mut member = tokio::time::timeout(TIMEOUT, Member::join(&url, 1)).await??;
    link.cut_after(1);
    assert_fails(member.read().await, DatabaseErrorKind::Unreachable, "");
    tokio::time::timeout(TIMEOUT, member.recover()).await??;
    Ok(())
}

#[tokio::test]
async fn an_unfit_database_gets_a_clear_message_and_is_used_once_it_is_fit() -> Result<()> {
    use DatabaseErrorKind::{Full, NotDurable, ReadOnly, Refused, Unreachable};

    let Some(programs) = postgresql_or_skip() else {
        return Ok(());
    };
    let mut servers = Servers::start_with_standby(&programs, &[])?;
    let url = servers.url();
    let addresses = servers.addresses();
    let once = async |url: &str| connect(url, "test").create(Bytes::new()).await;

    let nowhere = format!("127.0.0.1:{}", free_port());
    assert_fails(
        once(&Servers::url_of(std::slice::from_ref(&nowhere))).await,
        Unreachable,
        &nowhere,
    );
    assert_fails(
        once(&Servers::url_of(&[nowhere, addresses[1].clone()])).await,
        ReadOnly,
        "it is a standby",
    );
    assert_fails(
        once(&format!("{url}?dbname=missing")).await,
        Refused,
        "create it",
    );

    servers
        .sql("ALTER SCHEMA public OWNER TO postgres; REVOKE CREATE ON SCHEMA public FROM public")?;
    assert_fails(once(&url).await, Refused, "must own the database");
    servers.sql("GRANT CREATE ON SCHEMA public TO stentor")?;

    let mut member = Member::join(&url, 1).await?;
    let changes = [
        (
            "UPDATE stentor_version SET version = 5",
            "UPDATE stentor_version SET version = 4",
            Refused,
            "version 5",
        ),
        (
            "UPDATE stentor_version SET version = 2; ALTER TABLE stentor_chunks RENAME TO stentor_pieces",
            "UPDATE stentor_version SET version = 4; ALTER TABLE stentor_pieces RENAME TO stentor_chunks",
            Refused,
            "version 2",
        ),
        (
            "ALTER TABLE stentor_rows SET UNLOGGED",
            "ALTER TABLE stentor_rows SET LOGGED",
            NotDurable,
            "SET LOGGED",
        ),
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
    connect(&url, "test")
        .accept_no_fsync(true)
        .forget(9)
        .await?;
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
    let Some(programs) = postgresql_or_skip() else {
        return Ok(());
    };
    let servers = Servers::start(&programs, &[])?;
    connect(&servers.url(), "test").create(Bytes::new()).await?;
    servers
        .sql("CREATE ROLE guest LOGIN; GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO guest")?;
    let mut member = Member::join(&format!("{}?user=guest", servers.url()), 1).await?;
    member.append("a").await?;
    Ok(member.database.delete().await?)
}

#[tokio::test]
async fn a_url_of_kine_works_and_creates_its_database() -> Result<()> {
    let Some(programs) = postgresql_or_skip() else {
        return Ok(());
    };
    let servers = Servers::start(&programs, &[])?;
    servers.sql("ALTER ROLE stentor CREATEDB; CREATE SCHEMA own AUTHORIZATION stentor")?;
    let url = servers.url()
        + "?search_path=own,%20public&statement_timeout=60000&default_query_exec_mode=exec";
    Member::join(&url, 1).await?.append("a").await?;
    assert_eq!(servers.sql("SELECT count(*) FROM own.stentor_rows")?, "1");
    assert_fails(
        Member::new(&format!("{url}&serch_path=a"), 2).read().await,
        DatabaseErrorKind::Refused,
        "serch_path",
    );

    let url = url + "&dbname=New%22one";
    assert_fails(
        Member::new(&url, 1).read().await,
        DatabaseErrorKind::Missing,
        "does not exist",
    );
    futures::future::try_join(Member::join(&url, 1), Member::join(&url, 2)).await?;
    Ok(())
}
