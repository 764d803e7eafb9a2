//! Creates and checks the tables.

use super::connection::{PostgresConnection, get};
use super::error;
use crate::{DatabaseError, DatabaseErrorKind};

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
/// - Data is stored uncompressed. It lives for minutes, and compression would dominate the cost of writing it.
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

/// Inspects the durable tables. A restore adds each table's primary key after its data, so five primary keys show that
/// the tables are complete.
const CATALOG: &str = "
    SELECT count(*) = 0 AS is_missing, count(indrelid) = 5 AS is_complete,
        count(indrelid) FILTER (WHERE name = 'version') = 1 AS has_version,
        min(relname::text) FILTER (WHERE relpersistence <> 'p') AS unlogged
    FROM unnest(ARRAY['version', 'heads', 'members', 'rows', 'chunks']) AS name
        JOIN pg_class ON pg_class.oid = to_regclass('stentor_' || name)
        LEFT JOIN pg_index ON indrelid = pg_class.oid AND indisprimary";

/// Creates all tables in one transaction.
pub(crate) async fn create(connection: &PostgresConnection) -> Result<(), DatabaseError> {
    ignore_duplicate(connection.run_script(&[TABLES, TUNING].concat()).await)
}

/// Creates the database `name`, through a connection to a different database.
pub(crate) async fn create_database(
    connection: &PostgresConnection,
    name: &str,
) -> Result<(), DatabaseError> {
    let escaped = name.replace('"', r#""""#);
    let sql = format!(r#"CREATE DATABASE "{escaped}""#);
    ignore_duplicate(connection.run_script(&sql).await)
}

/// Ignores the error if a concurrent command has created the same object.
fn ignore_duplicate(created: Result<(), DatabaseError>) -> Result<(), DatabaseError> {
    let Err(error) = created else { return Ok(()) };
    match error::sqlstate(&error) {
        // A unique violation in the catalog, or a duplicate database, table or other object.
        Some("23505" | "42P04" | "42P07" | "42710") => Ok(()),
        _ => Err(error),
    }
}

/// Fails unless the tables are complete, survive a crash, and have our version.
pub(crate) async fn check(connection: &mut PostgresConnection) -> Result<(), DatabaseError> {
    let catalog = connection.query_one(CATALOG, &[]).await?;
    if get(&catalog, "is_missing")? {
        return Err(DatabaseError::new(
            DatabaseErrorKind::Missing,
            "Stentor's tables don't exist",
        ));
    }

    // Check the version first: another version may have other tables, which would look like an unfinished restore.
    if get(&catalog, "has_version")? {
        check_version(connection).await?;
    }
    if !get::<bool>(&catalog, "is_complete")? {
        return Err(incomplete("some tables or their primary keys are missing"));
    }

    if let Some(table) = get::<Option<&str>>(&catalog, "unlogged")? {
        let advice = format!("a table is unlogged: run `ALTER TABLE {table} SET LOGGED`");
        return Err(DatabaseError::new(DatabaseErrorKind::NotDurable, advice));
    }
    Ok(())
}

async fn check_version(connection: &mut PostgresConnection) -> Result<(), DatabaseError> {
    let row = connection
        .query_one("SELECT max(version) FROM stentor_version", &[])
        .await?;

    match get(&row, "max")? {
        None => Err(incomplete("stentor_version is empty")),
        Some(VERSION) => Ok(()),
        Some(version) => {
            let advice = format!(
                "its tables have version {version}, and this release of Stentor needs {VERSION}: keep them as they are, \
                 and use the version that wrote them"
            );
            Err(DatabaseError::new(DatabaseErrorKind::Refused, advice))
        }
    }
}

fn incomplete(problem: &str) -> DatabaseError {
    let message = format!("{problem}, as during a restore");
    DatabaseError::new(DatabaseErrorKind::Incomplete, message)
}
