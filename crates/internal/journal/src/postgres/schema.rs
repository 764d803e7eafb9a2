//! Creates and checks the tables.

use super::connection::{Connection, get};
use super::error;
use crate::{DatabaseError, ErrorKind};

/// Version of the tables, as in `stentor_version`.
const VERSION: i32 = 4;

/// The tables. No indexed column ever changes, so updates add nothing to an index. Messages are worthless after
/// seconds, so their table is unlogged.
const TABLES: &str = r#"
    SET LOCAL lock_timeout = '5s';
    CREATE TABLE stentor_version (version integer PRIMARY KEY);
    CREATE TABLE stentor_heads (
        cluster text COLLATE "C" PRIMARY KEY,
        label bytea NOT NULL,
        position bigint NOT NULL DEFAULT 0,
        checksum bigint NOT NULL DEFAULT 0,
        is_lost boolean NOT NULL DEFAULT false,
        disagreements bytea NOT NULL DEFAULT '',
        draft bigint,
        snapshot_id bigint,
        snapshot_position bigint,
        snapshot_checksum bigint,
        snapshot_chunks bigint,
        snapshot_summary bytea
    );
    CREATE TABLE stentor_members (
        cluster text COLLATE "C",
        member bigint,
        sequence bigint NOT NULL,
        status bytea NOT NULL,
        PRIMARY KEY (cluster, member)
    );
    CREATE TABLE stentor_rows (
        cluster text COLLATE "C",
        position bigint,
        checksum bigint NOT NULL,
        data bytea NOT NULL,
        PRIMARY KEY (cluster, position)
    );
    CREATE TABLE stentor_chunks (
        cluster text COLLATE "C",
        snapshot bigint,
        number bigint,
        data bytea NOT NULL,
        PRIMARY KEY (cluster, snapshot, number)
    );
    CREATE UNLOGGED TABLE stentor_messages (
        cluster text COLLATE "C" NOT NULL,
        member bigint NOT NULL,
        data bytea NOT NULL
    ) WITH (vacuum_truncate = false, toast.vacuum_truncate = false);
    CREATE INDEX ON stentor_messages (cluster, member);
    INSERT INTO stentor_version VALUES (4);
"#;

/// Storage parameters:
///
/// - Free space in each page lets the updates of every exchange stay in that page (HOT updates).
/// - Compressing data that lives for minutes would cost more than all the rest.
/// - Vacuum must keep up with the deletes. It must not truncate the files, which takes a lock that blocks all members.
const TUNING: &str = "
    ALTER TABLE stentor_heads SET (fillfactor = 50, vacuum_truncate = false);
    ALTER TABLE stentor_members SET (fillfactor = 50, vacuum_truncate = false);
    ALTER TABLE stentor_rows ALTER data SET STORAGE EXTERNAL, SET (
        toast_tuple_target = 8160, autovacuum_vacuum_cost_limit = 2000,
        vacuum_truncate = false, toast.vacuum_truncate = false
    );
    ALTER TABLE stentor_chunks ALTER data SET STORAGE EXTERNAL, SET (
        autovacuum_vacuum_cost_limit = 2000, vacuum_truncate = false, toast.vacuum_truncate = false
    );
";

/// Describes the durable tables. A restore adds the primary key of each after its data.
const CATALOG: &str = "
    SELECT count(*) = 0 AS is_missing, count(indrelid) = 5 AS is_complete,
        count(indrelid) FILTER (WHERE name = 'version') = 1 AS has_version,
        min(relname::text) FILTER (WHERE relpersistence <> 'p') AS unlogged
    FROM unnest(ARRAY['version', 'heads', 'members', 'rows', 'chunks']) AS name
        JOIN pg_class ON pg_class.oid = to_regclass('stentor_' || name)
        LEFT JOIN pg_index ON indrelid = pg_class.oid AND indisprimary";

/// Creates all tables in one transaction.
pub(crate) async fn create(connection: &Connection) -> Result<(), DatabaseError> {
    unless_duplicate(connection.run_script(&[TABLES, TUNING].concat()).await)
}

/// Creates a database, through a connection to another one.
pub(crate) async fn create_database(
    connection: &Connection,
    name: &str,
) -> Result<(), DatabaseError> {
    unless_duplicate(
        connection
            .run_script(&format!(
                r#"CREATE DATABASE "{}""#,
                name.replace('"', r#""""#)
            ))
            .await,
    )
}

/// Ignores the error if a concurrent command has created the same object.
fn unless_duplicate(created: Result<(), DatabaseError>) -> Result<(), DatabaseError> {
    match created {
        Err(error)
            if matches!(
                error::sqlstate(&error),
                Some("23505" | "42P04" | "42P07" | "42710")
            ) =>
        {
            Ok(())
        }
        created => created,
    }
}

/// Fails unless the tables are complete, survive a crash, and have our version.
pub(crate) async fn check(connection: &mut Connection) -> Result<(), DatabaseError> {
    let incomplete = |what| {
        Err(DatabaseError::new(
            ErrorKind::Incomplete,
            format!("{what}, as during a restore"),
        ))
    };
    let catalog = connection.query_one(CATALOG, &[]).await?;
    if get(&catalog, "is_missing")? {
        return Err(DatabaseError::new(
            ErrorKind::Missing,
            "Stentor's tables don't exist",
        ));
    }
    // The version comes first: another one may have other tables, which would look like an unfinished restore.
    if get(&catalog, "has_version")? {
        match get(
            &connection
                .query_one("SELECT max(version) FROM stentor_version", &[])
                .await?,
            "max",
        )? {
            None => return incomplete("stentor_version is empty"),
            Some(VERSION) => {}
            Some(version) => {
                let advice = format!(
                    "its tables have version {version}, and this release of Stentor needs {VERSION}"
                );
                return Err(DatabaseError::new(ErrorKind::Refused, advice));
            }
        }
    }
    if !get::<bool>(&catalog, "is_complete")? {
        return incomplete("some tables or their primary keys are missing");
    }
    if let Some(table) = get::<Option<&str>>(&catalog, "unlogged")? {
        let advice = format!("a table is unlogged: run `ALTER TABLE {table} SET LOGGED`");
        return Err(DatabaseError::new(ErrorKind::NotDurable, advice));
    }
    Ok(())
}
