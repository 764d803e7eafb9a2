//! The SQL of each call. `$1` is the name of the cluster.
//!
//! Each transaction is one statement with a small result, so the server holds no lock across a round trip. It commits
//! only once the last byte of the request has arrived, though: see `sessions.rs`.

/// The prefix of every statement that writes. It makes the commit wait for the standby, and warn if that wait is
/// cancelled, regardless of the defaults of the user, the database or a pooler's session. Each write must join
/// `settings`, since PostgreSQL doesn't evaluate an unused `SELECT` in a `WITH` clause.
///
/// A waiting commit keeps its locks, even after its member has disconnected. Without `lock_timeout`, retries would
/// queue behind it until the server runs out of connections.
macro_rules! with_settings {
    () => {
        "WITH settings AS (
            SELECT set_config('synchronous_commit', 'on', true), set_config('client_min_messages', 'warning', true),
                set_config('lock_timeout', '5s', true)
        ), "
    };
}

/// Identifies the server's process.
macro_rules! server {
    () => {
        "(extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint"
    };
}

/// Builds a statement from `WITH` queries, of which the one named `changed` must return the rows that it changed. The
/// statement returns the number of those rows.
///
/// A transaction that writes nothing doesn't wait for the standby. So if no row has changed, a dummy write confirms
/// that what the statement read is replicated.
macro_rules! changing {
    ($parts:literal) => {
        concat!(
            with_settings!(),
            $parts,
            ", confirmed AS (
                UPDATE stentor_version SET version = version FROM settings WHERE NOT EXISTS (SELECT FROM changed)
            )
            SELECT count(*) AS changed FROM changed"
        )
    };
}

/// Reads the properties of the server that are checked after each login.
pub(crate) const INSPECT: &str = "
    SELECT pg_backend_pid() AS process, pg_is_in_recovery() AS is_standby, current_setting('search_path') AS search_path,
        current_setting('transaction_read_only') = 'on' AS is_read_only,
        current_setting('transaction_isolation') = 'read committed' AS is_read_committed,
        current_setting('fsync', true) IS DISTINCT FROM 'off' AS has_fsync";

/// Checks whether the server has standbys, none of which is synchronous.
pub(crate) const IS_ASYNCHRONOUS: &str = "
    SELECT current_setting('synchronous_standby_names') = '' AND EXISTS (SELECT FROM pg_stat_replication)
        AS is_asynchronous";

/// Settings of a session that no pooler shares. A plan that was made for an empty table must still use the index when
/// the table has grown, and the server must notice within seconds that a member's machine is gone.
pub(crate) const SESSION: &str = "
    SET default_transaction_isolation = 'read committed';
    SET plan_cache_mode = force_generic_plan; SET enable_seqscan = off; SET enable_bitmapscan = off; SET jit = off;
    SET tcp_keepalives_idle = 5; SET tcp_keepalives_interval = 1; SET tcp_keepalives_count = 3;
    SET tcp_user_timeout = 8000;";

/// Parameters: member, sequence number, status, whether to append, server, digest, data, whether to list the members,
/// whether to look for messages.
///
/// The heartbeat is updated only if it hasn't changed since the statement began. So the exchange fails if an earlier
/// exchange of the same member commits concurrently, since the result would lack that exchange's row.
///
/// Inserting a heartbeat during a restore would make the restore fail. So the insert requires a head, a version and a
/// primary key; pg_dump restores the last two after all other data.
pub(crate) const EXCHANGE: &str = concat!(
    with_settings!(),
    "found AS (
        SELECT * FROM stentor_heads WHERE cluster = $1
    ), seen AS (
        SELECT sequence FROM stentor_members m, found WHERE m.cluster = $1 AND member = $2
    ), updated AS (
        UPDATE stentor_members m SET sequence = $3, status = $4 FROM settings, seen
        WHERE m.cluster = $1 AND m.member = $2 AND m.sequence = seen.sequence AND m.sequence < $3
        RETURNING seen.sequence AS previous
    ), inserted AS (
        INSERT INTO stentor_members (cluster, member, sequence, status)
        SELECT $1, $2, $3, $4 FROM settings, found
        WHERE NOT EXISTS (SELECT FROM seen) AND EXISTS (SELECT FROM stentor_version)
        ON CONFLICT (cluster, member) DO NOTHING RETURNING member
    ), advanced AS (
        UPDATE stentor_heads h SET position = position + 1, checksum = (checksum * 3 + $7) % 2305843009213693951
        FROM updated WHERE $5 AND cluster = $1 AND NOT is_lost AND previous = $3 - 1 AND $6 = ",
    server!(),
    " RETURNING h.*
    ), appended AS (
        INSERT INTO stentor_rows (cluster, position, checksum, data) SELECT $1, position, checksum, $8 FROM advanced
    )
    SELECT EXISTS (SELECT FROM updated) OR EXISTS (SELECT FROM inserted) AS is_stored, ",
    server!(),
    " AS server, hashtextextended(coalesce(pg_relation_filepath('stentor_heads'), ''), ",
    server!(),
    ") AS tables,
        current_setting('fsync', true) IS DISTINCT FROM 'off' AS has_fsync, members, statuses, has_appended,
        $10 AND EXISTS (SELECT FROM stentor_messages WHERE cluster = $1 AND member = $2) AS has_messages,
        label, position, checksum, is_lost, disagreements,
        snapshot_id, snapshot_position, snapshot_checksum, snapshot_chunks, snapshot_summary
    FROM (
        SELECT array_agg(member) AS members, array_agg(status) AS statuses
        FROM stentor_members WHERE $9 AND cluster = $1
    ) heartbeats LEFT JOIN (
        SELECT true AS has_appended, * FROM advanced
        UNION ALL
        SELECT false, * FROM found WHERE NOT EXISTS (SELECT FROM advanced)
    ) head ON true"
);

/// Parameters: the position before the first row, that of the last row, the maximum numbers of rows and bytes, and the
/// label and snapshot position that the exchange saw. Returns no data if either of the last two has changed since.
///
/// If it finds nothing, the result is one row with only the server.
pub(crate) const READ_ROWS: &str = concat!(
    "SELECT server, position, checksum, data FROM (SELECT ",
    server!(),
    " AS server) process LEFT JOIN (
        SELECT position, checksum, data,
            sum(octet_length(data)) OVER (ORDER BY position ROWS UNBOUNDED PRECEDING) - octet_length(data) AS before
        FROM stentor_rows WHERE cluster = $1 AND position > $2 AND position <= $3 ORDER BY position LIMIT $4
    ) candidates ON before < $5
        AND EXISTS (SELECT FROM stentor_heads WHERE cluster = $1 AND label = $6 AND coalesce(snapshot_position, 0) = $7)
    ORDER BY position"
);

/// Parameters: member, receivers, their messages, channel. The commit waits neither for the disk nor for the standby.
pub(crate) const SEND_AND_RECEIVE: &str = "
    WITH settings AS (
        SELECT set_config('synchronous_commit', 'off', true), set_config('lock_timeout', '1s', true)
    ), sent AS (
        INSERT INTO stentor_messages (cluster, member, data)
        SELECT $1, receiver, data FROM settings, unnest($3, $4) AS outgoing (receiver, data)
        WHERE EXISTS (SELECT FROM stentor_members WHERE cluster = $1 AND member = receiver)
        RETURNING pg_notify($5, '@' || member)::text
    )
    DELETE FROM stentor_messages USING settings WHERE cluster = $1 AND member = $2 RETURNING data";

/// Parameters, without the cluster: channel and position. A commit that notifies holds a server-wide lock, so this is
/// separate from the append, whose commit is slow.
pub(crate) const NOTIFY: &str =
    "SELECT set_config('lock_timeout', '100ms', true), pg_notify($1, $2)";

/// Parameter: member. Also deletes messages that arrived while their receivers were being removed.
pub(crate) const FORGET: &str = changing!(
    "changed AS (DELETE FROM stentor_members USING settings WHERE cluster = $1 AND member = $2 RETURNING 1),
    old_messages AS (
        DELETE FROM stentor_messages USING settings
        WHERE cluster = $1 AND member NOT IN (SELECT member FROM stentor_members WHERE cluster = $1 AND member <> $2)
    )"
);

/// Parameter: label.
pub(crate) const CREATE: &str = changing!(
    "changed AS (
        INSERT INTO stentor_heads (cluster, label) SELECT $1, $2 FROM settings
        WHERE NOT EXISTS (SELECT FROM stentor_rows WHERE cluster = $1)
            AND NOT EXISTS (SELECT FROM stentor_chunks WHERE cluster = $1)
            AND NOT EXISTS (SELECT FROM stentor_members WHERE cluster = $1)
        ON CONFLICT DO NOTHING RETURNING 1
    )"
);

pub(crate) const DELETE: &str = changing!(
    "changed AS (DELETE FROM stentor_heads USING settings WHERE cluster = $1 RETURNING 1),
    old_rows AS (DELETE FROM stentor_rows USING changed WHERE cluster = $1),
    old_chunks AS (DELETE FROM stentor_chunks USING changed WHERE cluster = $1)"
);

/// Runs after [`DELETE`], which misses anything written while it waited for the lock on the head.
pub(crate) const DELETE_REST: &str = changing!(
    "gone AS (SELECT FROM settings WHERE NOT EXISTS (SELECT FROM stentor_heads WHERE cluster = $1)),
    changed AS (DELETE FROM stentor_members USING gone WHERE cluster = $1 RETURNING 1),
    old_messages AS (DELETE FROM stentor_messages USING gone WHERE cluster = $1),
    old_rows AS (DELETE FROM stentor_rows USING gone WHERE cluster = $1),
    old_chunks AS (DELETE FROM stentor_chunks USING gone WHERE cluster = $1)"
);

/// Parameter: label.
pub(crate) const MARK_LOST: &str = changing!(
    "changed AS (UPDATE stentor_heads SET is_lost = true FROM settings WHERE cluster = $1 AND label = $2 RETURNING 1)"
);

/// Parameters: label, old disagreements, new disagreements.
pub(crate) const SWAP_DISAGREEMENTS: &str = changing!(
    "changed AS (
        UPDATE stentor_heads SET disagreements = $4 FROM settings
        WHERE cluster = $1 AND label = $2 AND disagreements = $3 RETURNING 1
    )"
);

/// Parameters: old label, new label, digest, data.
pub(crate) const REOPEN: &str = changing!(
    "changed AS (
        UPDATE stentor_heads
        SET label = $3, is_lost = false, disagreements = '',
            position = position + 1, checksum = (checksum * 3 + $4) % 2305843009213693951
        FROM settings WHERE cluster = $1 AND label = $2 RETURNING position, checksum
    ), appended AS (
        INSERT INTO stentor_rows (cluster, position, checksum, data) SELECT $1, position, checksum, $5 FROM changed
    )"
);

/// Parameter: id.
pub(crate) const START_SNAPSHOT: &str = changing!(
    "changed AS (UPDATE stentor_heads SET draft = $2 FROM settings WHERE cluster = $1 RETURNING 1)"
);

/// Parameters: id, number, data.
pub(crate) const WRITE_CHUNK: &str = changing!(
    "changed AS (
        INSERT INTO stentor_chunks (cluster, snapshot, number, data) SELECT $1, $2, $3, $4 FROM settings
        ON CONFLICT (cluster, snapshot, number) DO UPDATE SET data = excluded.data RETURNING 1
    )"
);

/// Parameters: id, number.
pub(crate) const READ_CHUNK: &str =
    "SELECT data FROM stentor_chunks WHERE cluster = $1 AND snapshot = $2 AND number = $3";

/// Parameters: id, position, checksum, number of chunks, summary.
///
/// The place may also match the head as of the statement's start, since an append may advance the head while this
/// statement waits for its lock.
pub(crate) const PUBLISH_SNAPSHOT: &str = changing!(
    "changed AS (
        UPDATE stentor_heads
        SET snapshot_id = $2, snapshot_position = $3, snapshot_checksum = $4, snapshot_chunks = $5,
            snapshot_summary = $6
        FROM settings
        WHERE cluster = $1 AND draft = $2 AND coalesce(snapshot_position, -1) < $3
            AND (SELECT count(*) FROM stentor_chunks WHERE cluster = $1 AND snapshot = $2) = $5
            AND (EXISTS (SELECT FROM stentor_heads WHERE cluster = $1 AND position = $3 AND checksum = $4)
                OR EXISTS (SELECT FROM stentor_rows WHERE cluster = $1 AND position = $3 AND checksum = $4))
        RETURNING 1
    )"
);

/// Parameters: the last position, the maximum number of rows, the maximum number of chunks.
pub(crate) const TRIM: &str = concat!(
    with_settings!(),
    "head AS (
        SELECT draft, snapshot_id, snapshot_position FROM stentor_heads WHERE cluster = $1
    ), old_rows AS (
        DELETE FROM stentor_rows USING settings WHERE cluster = $1 AND position = ANY (ARRAY(
            SELECT position FROM stentor_rows
            WHERE cluster = $1 AND position <= $2 AND position < (SELECT snapshot_position FROM head)
            ORDER BY position LIMIT $3
        )) RETURNING 1
    ), old_chunks AS (
        DELETE FROM stentor_chunks USING settings WHERE cluster = $1 AND (snapshot, number) IN (
            SELECT snapshot, number FROM stentor_chunks
            WHERE cluster = $1 AND NOT EXISTS (SELECT FROM head WHERE snapshot IN (draft, snapshot_id)) LIMIT $4
        ) RETURNING 1
    )
    SELECT (SELECT count(*) FROM old_rows) = $3 OR (SELECT count(*) FROM old_chunks) = $4 AS has_more"
);

/// Has no parameters. A cluster that has data but no head is reported as lost.
pub(crate) const CLUSTERS: &str = "
    SELECT cluster, coalesce(bool_or(is_lost), true) AS is_lost, sum(count) AS count, sum(bytes) AS bytes,
        coalesce(string_agg(disagreements, ''), '') AS disagreements
    FROM (
        SELECT cluster, is_lost, disagreements, 0 AS count, 0 AS bytes FROM stentor_heads
        UNION ALL SELECT cluster, NULL, NULL, 1, octet_length(data) FROM stentor_rows
        UNION ALL SELECT cluster, NULL, NULL, 0, octet_length(data) FROM stentor_chunks
        UNION ALL SELECT cluster, NULL, NULL, 0, 0 FROM stentor_members
    ) parts GROUP BY cluster ORDER BY cluster";
