//! Tests against a real PostgreSQL.

mod contract;
mod faults;
mod logins;
mod poolers;
mod restores;
mod sessions;

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use stentor_harness::network::Proxy;
use stentor_harness::process::{Postgres as Servers, PostgresServer, TIMEOUT};
use stentor_harness::programs::postgresql_or_skip;
use stentor_journal::postgres::{Postgres, PostgresSettings};
use stentor_journal::{
    Append, Database, DatabaseCall, DatabaseError, DatabaseErrorKind, Exchange, Response, RowBatch,
};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

fn connect(url: &str, cluster: &str) -> Postgres {
    // The default time limit is too short for a busy machine.
    let environment =
        |name: &str| (name == "PGCONNECT_TIMEOUT").then(|| TIMEOUT.as_secs().to_string().into());
    Postgres::new(PostgresSettings::parse(url, &environment).unwrap(), cluster)
}

/// A member of the cluster `test`, which numbers its exchanges.
struct Member {
    database: Postgres,
    id: u64,
    sequence: u64,
    server: u64,
}

impl Member {
    fn new(url: &str, id: u64) -> Member {
        Member {
            database: connect(url, "test"),
            id,
            sequence: 0,
            server: 0,
        }
    }

    /// Returns a member that may append, and creates the journal if there is none.
    async fn join(url: &str, id: u64) -> Result<Member> {
        let mut member = Member::new(url, id);
        member.database.create(Bytes::from("label")).await?;
        member.read().await?;
        Ok(member)
    }

    /// Starts the next exchange, which reads all rows.
    fn exchange(&mut self, data: Option<&str>) -> DatabaseCall<'_, Response> {
        self.sequence += 1;
        let batch = |data: &str| RowBatch {
            digest: data.len() as u64,
            data: Bytes::from(data.to_owned()),
        };
        let append = data.map(|data| Append {
            server: self.server,
            batch: batch(data),
            notifies_peers: true,
        });
        let (member, sequence) = (self.id, self.sequence);
        let exchange = Exchange {
            member,
            sequence,
            append,
            max_rows: 1000,
            max_bytes: u32::MAX,
            ..Exchange::default()
        };
        self.database.exchange(exchange)
    }

    async fn read(&mut self) -> Result<Response, DatabaseError> {
        let response = self.exchange(None).await?;
        self.server = response.server;
        Ok(response)
    }

    /// Like [`Member::read`], after a failure. The session of the failed call may commit during the first attempt.
    async fn recover(&mut self) -> Result<Response, DatabaseError> {
        match self.read().await {
            Err(_) => self.read().await,
            response => response,
        }
    }

    async fn append(&mut self, data: &str) -> Result<Response> {
        let response = self.exchange(Some(data)).await?;
        ensure!(response.has_appended, "{response:?}");
        Ok(response)
    }
}

/// Runs a call that must not end, until `is_reached` returns true.
async fn run_until<T>(
    call: &mut DatabaseCall<'_, T>,
    mut is_reached: impl FnMut() -> Result<bool>,
) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Ok(result) = tokio::time::timeout(POLL_INTERVAL, &mut *call).await {
            bail!("the call has ended: {:?}", result.map(drop));
        }
        if is_reached()? {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "the call doesn't get there");
    }
}

/// Counts the server's processes that wait for something: `SyncRep` for the standby, `transactionid` for a row.
fn waiting(server: &PostgresServer, event: &str) -> Result<usize> {
    Ok(server
        .sql(&format!(
            "SELECT count(*) FROM pg_stat_activity WHERE wait_event = '{event}'"
        ))?
        .parse()?)
}

/// Runs a call until it waits for the standby, and cancels that wait.
async fn cancel_wait<T>(mut call: DatabaseCall<'_, T>, server: &PostgresServer) -> Result<()> {
    run_until(&mut call, || Ok(waiting(server, "SyncRep")? == 1)).await?;
    server
        .sql("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'")?;
    assert_fails(call.await, DatabaseErrorKind::Unconfirmed, "cancelled");
    Ok(())
}

fn contents(response: &Response) -> Vec<&[u8]> {
    response.rows.iter().map(|row| &*row.data).collect()
}

/// Lets time pass for this process alone.
async fn skip(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

#[track_caller]
fn assert_fails<T>(result: Result<T, DatabaseError>, kind: DatabaseErrorKind, text: &str) {
    let Err(error) = result else {
        panic!("the call has succeeded; expected {kind:?} with {text:?}")
    };
    assert!(
        error.kind == kind && error.to_string().contains(text),
        "{error}; expected {kind:?} with {text:?}"
    );
}
