//! Tables that are missing, or are being restored.

use super::*;

#[tokio::test]
async fn a_running_member_disturbs_no_step_of_a_restore() -> Result<()> {
    let Some(programs) = postgresql_or_skip() else {
        return Ok(());
    };
    let mut servers = Servers::start(&programs, &[])?;
    let mut member = Member::join(&servers.url(), 1).await?;
    // This one doesn't notice that the tables were dropped.
    let mut late = Member::join(&servers.url(), 2).await?;
    member.append("a").await?;
    let server = servers.primary();
    server.run("pg_dump", &["--format=custom", "--file=dump"])?;
    server.sql("DROP OWNED BY stentor")?;
    assert!(member.read().await.is_err());
    assert_fails(
        member.read().await,
        DatabaseErrorKind::Missing,
        "tables don't exist",
    );

    let steps = server.run("pg_restore", &["--list", "dump"])?;
    for step in steps.lines().filter(|line| !line.starts_with(';')) {
        server.write_file("step", step)?;
        server.run("pg_restore", &["--use-list=data/step", "dump"])?;
        if step.contains("TABLE DATA public stentor_heads") {
            assert_fails(late.read().await, DatabaseErrorKind::Incomplete, "");
        }
        match member.read().await {
            Ok(response) => assert_eq!(contents(&response), [b"a"]),
            failed => assert_fails(failed, DatabaseErrorKind::Incomplete, "restore"),
        }
    }
    member.append("b").await?;
    assert_eq!(contents(&late.read().await?), [b"a", b"b"]);
    Ok(())
}

#[tokio::test]
async fn rows_without_a_head_are_not_replaced_by_an_empty_journal() -> Result<()> {
    let Some(programs) = postgresql_or_skip() else {
        return Ok(());
    };
    let servers = Servers::start(&programs, &[])?;
    let mut member = Member::join(&servers.url(), 1).await?;
    member.append("a").await?;
    servers.sql("DELETE FROM stentor_heads")?;
    member.database.create(Bytes::new()).await?;
    assert_fails(
        member.read().await,
        DatabaseErrorKind::Missing,
        "stentor_heads has no row",
    );
    assert!(member.database.clusters().await?[0].is_lost);
    member.database.delete().await?;
    member.database.create(Bytes::new()).await?;
    assert!(member.read().await?.rows.is_empty());
    Ok(())
}
