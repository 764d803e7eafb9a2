//! The periodic *sweep*, which ends the server sessions that members have abandoned, and finds out what holds back
//! vacuum.
//!
//! PostgreSQL has no timeout for a commit that waits for the standby, even after the client has disconnected. Before
//! version 17, it also has none for a statement whose final `Sync` message never arrives. Both keep their locks.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_postgres::Row;
use tracing::{info, warn};

use super::connection::{PostgresConnection, STATEMENT_PREFIX, SqlValue, get};
use crate::{DatabaseError, DatabaseErrorKind};

/// Time between two sweeps on one connection. A new connection begins with a sweep, so a member whose wait for a lock
/// has timed out sweeps at once.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// Parameters: the tag of this connection, whether it is direct, [`STATEMENT_PREFIX`], and `next_xid` of the previous
/// sweep.
///
/// A session is abandoned if it is a predecessor of this connection, or if it belongs to a member and has waited for
/// too long: one second for its client after a write, ten seconds within any statement, or a minute between statements.
/// Ending a live session by mistake only fails one call. The idle sessions of a pooler are left alone.
///
/// A transaction holds back vacuum if it began before the previous sweep, and at least a thousand transactions ago.
const SWEEP: &str = r#"
    WITH sessions AS (
        SELECT *, now() - state_change AS waited, wait_event_type IS NOT DISTINCT FROM 'Client' AS awaits_client,
            strpos(application_name, $1) > 0 AS is_own,
            starts_with(query, $3) OR (query = '' AND application_name ~ ' [0-9a-f]{8}/[12]$') AS is_member,
            format('process %s (user %s, application "%s")', pid, usename, application_name) AS name
        FROM pg_stat_activity
        WHERE (SELECT set_config('role', 'none', true)) IS NOT NULL AND pid <> pg_backend_pid() AND usename IS NOT NULL
    ), abandoned AS (
        SELECT * FROM sessions WHERE usename = session_user AND datname = current_database() AND CASE
            WHEN is_own AND $2 THEN true
            WHEN NOT is_member THEN false
            WHEN state <> 'active' THEN $2 AND waited > '60s'
            WHEN is_own THEN true
            WHEN awaits_client AND backend_xid IS NOT NULL THEN waited > '1s'
            ELSE (awaits_client OR wait_event = 'SyncRep') AND waited > '10s'
        END
    ), holders (name, age, writes) AS (
        SELECT name, age(backend_xid), true FROM sessions
        UNION ALL SELECT name, age(backend_xmin), false FROM sessions WHERE (datname = current_database()) IS NOT false
        UNION ALL SELECT 'the replication slot ' || slot_name, age(xmin), false FROM pg_replication_slots
        UNION ALL SELECT 'the prepared transaction ' || gid, age(transaction), true FROM pg_prepared_xacts
    )
    SELECT pid, name, is_own, awaits_client, next_xid, (
        SELECT name FROM holders WHERE age >= greatest(1000, next_xid - $4) ORDER BY age DESC, writes DESC LIMIT 1
    ) AS holder
    FROM txid_snapshot_xmax(txid_current_snapshot()) AS next_xid LEFT JOIN abandoned ON true"#;

/// The state that a member keeps between its sweeps of the server's other sessions.
#[derive(Default)]
pub(crate) struct Sessions {
    /// The server's next transaction id at the time of the last sweep.
    next_xid: AtomicI64,
    /// Names the session, slot or transaction that holds back vacuum. Never held while another lock is taken.
    pub(crate) warning: Mutex<Option<String>>,
    has_warned_of_failure: AtomicBool,
}

impl Sessions {
    /// Ends abandoned sessions if a sweep is due. `tag` is in the `application_name` of this connection and of its
    /// predecessors. Fails only if the connection fails.
    pub(crate) async fn sweep_if_due(
        &self,
        connection: &mut PostgresConnection,
        tag: &str,
    ) -> Result<(), DatabaseError> {
        if let Some(swept_at) = connection.swept_at
            && swept_at.elapsed() < SWEEP_INTERVAL
        {
            return Ok(());
        }
        connection.swept_at = Some(Instant::now());

        if let Err(error) = self.sweep(connection, tag).await {
            if error.kind == DatabaseErrorKind::Unreachable {
                return Err(error);
            }
            if !self.has_warned_of_failure.swap(true, Ordering::Relaxed) {
                warn!(error = %error.cause, "can't end abandoned sessions of PostgreSQL, so they may block writes");
            }
        }
        Ok(())
    }

    async fn sweep(
        &self,
        connection: &mut PostgresConnection,
        tag: &str,
    ) -> Result<(), DatabaseError> {
        let previous_next_xid = SqlValue::Number(self.next_xid.load(Ordering::Relaxed));
        let values = [
            SqlValue::Text(tag),
            SqlValue::Flag(connection.is_direct()),
            SqlValue::Text(STATEMENT_PREFIX),
            previous_next_xid,
        ];

        for row in connection.query(SWEEP, &values).await? {
            self.next_xid
                .store(get(&row, "next_xid")?, Ordering::Relaxed);
            self.update_vacuum_warning(get(&row, "holder")?);

            // Without abandoned sessions, the result is a single row without a process.
            if let Some(process) = get(&row, "pid")? {
                Sessions::end_session(connection, process, &row).await?;
            }
        }
        Ok(())
    }

    /// Ends the abandoned session that a row of [`SWEEP`] describes.
    async fn end_session(
        connection: &PostgresConnection,
        process: i32,
        row: &Row,
    ) -> Result<(), DatabaseError> {
        // Pgpool-II may mistake a terminated session for a server failure, unless the statement has the process id as a
        // literal. So the id isn't passed as a parameter.
        let action = if connection.is_direct() || get(row, "awaits_client")? {
            "terminate"
        } else {
            "cancel"
        };
        let sql = format!(
                "SELECT set_config('role', 'none', true), set_config('client_min_messages', 'error', true),
                pg_{action}_backend({process})"
            );
        connection.run_script(&sql).await?;

        if !get::<bool>(row, "is_own")? {
            let session: &str = get(row, "name")?;
            warn!(
                session,
                "ended a session of PostgreSQL whose member was cut off or has given up"
            );
        }
        Ok(())
    }

    /// Updates the warning about vacuum, and logs it if it has changed.
    fn update_vacuum_warning(&self, holder: Option<&str>) {
        let warning = holder.map(|holder| format!("{holder} holds back vacuum in PostgreSQL"));
        let previous = std::mem::replace(&mut *self.warning.lock(), warning.clone());

        if warning != previous {
            match warning {
                Some(warning) => warn!("{warning}: writes get slower until it ends"),
                None => info!("nothing holds back vacuum in PostgreSQL any more"),
            }
        }
    }
}
