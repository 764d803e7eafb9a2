//! Creates and checks the tables.

use stentor_journal::{DatabaseError, ErrorKind};

use crate::connection::{Connection, get};
use crate::error;

/// Version of the tables, as in `stentor_version`.
const VERSION: i32 = 1;

/// Only primary keys are indexed, and they never change, so updates add nothing to an index.
const TABLES: &str = r#"
    SET LOCAL lock_timeout = '5s';
    CREATE TABLE stentor_version (version integer PRIMARY KEY);
    CREATE TABLE stentor_heads (
        cluster text COLLATE "C" PRIMARY KEY,
        label bytea NOT NULL,
        position bigint NOT NULL DEFAULT 0,
        checksum bigint NOT NULL DEFAULT 0,
        is_lost boolean NOT NULL DEFAULT false,
        draft bigint,
        snapshot_id bigint,
        snapshot_position bigint,
        snapshot_checksum bigint,
        snapshot_pieces bigint,
        snapshot_summary bytea
    );
    CREATE TABLE stentor_members (
        cluster text COLLATE "C",
        member bigint,
        turn bigint NOT NULL,
        note bytea NOT NULL,
        PRIMARY KEY (cluster, member)
    );
    CREATE TABLE stentor_rows (
        cluster text COLLATE "C",
        position bigint,
        checksum bigint NOT NULL,
        data bytea NOT NULL,
        PRIMARY KEY (cluster, position)
    );
    CREATE TABLE stentor_pieces (
        cluster text COLLATE "C",
        snapshot bigint,
        number bigint,
        data bytea NOT NULL,
        PRIMARY KEY (cluster, snapshot, number)
    );
"#;

/// Settings that only PostgreSQL's own storage has:
///
/// - Free space in each page lets the rows that every exchange updates stay there.
/// - Compressing data that lives for minutes would cost more than all the rest.
/// - Vacuum must keep up with the deletes. It must not shorten the files, for which it locks out all members.
const TUNING: &str = "
    ALTER TABLE stentor_heads SET (fillfactor = 50, vacuum_truncate = false);
    ALTER TABLE stentor_members SET (fillfactor = 50, vacuum_truncate = false);
    ALTER TABLE stentor_rows ALTER data SET STORAGE EXTERNAL, SET (
        toast_tuple_target = 8160, autovacuum_vacuum_cost_limit = 2000,
        vacuum_truncate = false, toast.vacuum_truncate = false
    );
    ALTER TABLE stentor_pieces ALTER data SET STORAGE EXTERNAL, SET (
        autovacuum_vacuum_cost_limit = 2000, vacuum_truncate = false, toast.vacuum_truncate = false
    );
";

const CHECK: &str = "
    SELECT
        (SELECT coalesce(max(version), 0) FROM stentor_version) AS version,
        (SELECT min(relname::text) FROM pg_class WHERE relpersistence <> 'p' AND oid IN (
            'stentor_version'::regclass, 'stentor_heads'::regclass, 'stentor_members'::regclass,
            'stentor_rows'::regclass, 'stentor_pieces'::regclass
        )) AS unlogged";

/// Creates all tables in one transaction, unless another member does so at the same time.
pub(crate) async fn create(connection: &Connection) -> Result<(), DatabaseError> {
    let script = |tuning| format!("{TABLES}{tuning}INSERT INTO stentor_version VALUES ({VERSION})");
    let mut created = connection.run_script(&script(TUNING)).await;
    if created.as_ref().is_err_and(is_unsupported) {
        created = connection.run_script(&script("")).await;
    }
    match created {
        // The first table has waited for the other member's commit, and then failed as a duplicate.
        Err(error) if matches!(error::sqlstate(&error), Some("23505" | "42P07" | "42710")) => Ok(()),
        created => created,
    }
}

/// Fails unless the tables have our version, and survive a crash.
pub(crate) async fn check(connection: &mut Connection) -> Result<(), DatabaseError> {
    let row = connection.query_one(CHECK, &[]).await?;
    let version: i32 = get(&row, "version")?;
    if version != VERSION {
        let advice = format!("its tables have version {version}, and this release of Stentor needs version {VERSION}");
        return Err(DatabaseError::new(ErrorKind::Refused, advice));
    }
    if let Some(table) = get::<Option<&str>>(&row, "unlogged")? {
        let advice = format!("a table is unlogged: run `ALTER TABLE {table} SET LOGGED`");
        return Err(DatabaseError::new(ErrorKind::NotDurable, advice));
    }
    Ok(())
}

/// Returns whether a database that imitates PostgreSQL lacks a feature, a setting or its syntax.
pub(crate) fn is_unsupported(error: &DatabaseError) -> bool {
    matches!(error::sqlstate(error), Some("0A000" | "22023" | "42601" | "42704"))
}
