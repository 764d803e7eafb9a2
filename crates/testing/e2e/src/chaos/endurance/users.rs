//! Clients that log in.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use stentor_checks::random::Random;
use stentor_harness::auth;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::auth_client::AuthClient;
use stentor_proto::etcdserverpb::{
    AuthUserAddRequest, AuthUserGrantRoleRequest, WatchCreateRequest,
};
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::data::Data;
use crate::chaos::load::{Shared, count, in_time};
use crate::chaos::testbed::{POLL_INTERVAL, TIMEOUT};
use crate::chaos::watches::{self, AfterStream};
use crate::client::Client;
use crate::watch::WithoutLeader;

/// Number of visitors at a time. Together they open about five connections per second.
pub(super) const VISITORS: usize = 30;
/// A visitor watches one of so many parts of the data.
const PARTS: u64 = 256;
const TOKEN_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The user for [`check_token_expires`]. Simultaneous logins of a user share one token, so any other client with this
/// name could keep that token from expiring.
const IDLE_USER: &str = "idle";

/// Adds the users, and enables authentication.
pub(super) async fn set_up(client: &Client) -> Result<()> {
    let mut accounts = AuthClient::new(client.channel.clone());
    let user = AuthUserAddRequest {
        name: IDLE_USER.to_owned(),
        password: format!("{IDLE_USER}'s"),
        ..Default::default()
    };
    accounts.user_add(user).await?;

    let grant = AuthUserGrantRoleRequest {
        user: IDLE_USER.to_owned(),
        role: "root".to_owned(),
    };
    accounts.user_grant_role(grant).await?;

    auth::set_up(client.channel.clone()).await;
    Ok(())
}

/// Logs a client in as root whenever its member doesn't know its token, for example after a restart. Never returns.
pub(super) async fn stay_logged_in(client: Client) {
    loop {
        if in_time(client.revision())
            .await
            .is_err_and(|error| needs_login(&error))
        {
            // The next iteration shows whether it has worked.
            let _ = in_time(client.log_in("root")).await;
        }
        sleep(TOKEN_CHECK_INTERVAL).await;
    }
}

fn needs_login(error: &Status) -> bool {
    [EtcdError::UserEmpty, EtcdError::InvalidAuthToken]
        .iter()
        .any(|known| error.message() == known.text())
}

/// Checks that a member refuses a token that wasn't used for longer than `ttl`.
pub(super) async fn check_token_expires(endpoint: String, ttl: Duration) -> Result<()> {
    let client = Client::lazy(&endpoint)?;
    let deadline = Instant::now() + TIMEOUT;
    while let Err(error) = in_time(client.log_in(IDLE_USER)).await {
        ensure!(Instant::now() < deadline, "cannot log in: {error}");
        sleep(POLL_INTERVAL).await;
    }

    sleep(ttl + Duration::from_secs(1)).await;

    let deadline = Instant::now() + TIMEOUT;
    loop {
        match in_time(client.revision()).await {
            Ok(_) => bail!("a token is still valid after {ttl:?} without use"),
            Err(error) if needs_login(&error) => return Ok(()),
            Err(error) => ensure!(
                Instant::now() < deadline,
                "cannot try an expired token: {error}"
            ),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Runs one short watch of some data after another. Each stream has a new connection and a new token.
pub(super) async fn visit(
    shared: Arc<Shared>,
    endpoints: Vec<String>,
    data: Arc<Data>,
    mut random: Random,
) -> Result<()> {
    while !shared.is_over() {
        let leave = Instant::now() + random.millis(1_000, 10_000);
        let at = add_watch(&shared, &data, &mut random);

        loop {
            let client = Client::lazy(random.pick(&endpoints).context("no members")?)?;
            if in_time(client.log_in("alice")).await.is_ok() {
                let next = watches::follow(&shared, &client, at, leave, WithoutLeader::Wait)
                    .await
                    .context("a visitor")?;
                if next == AfterStream::Stop {
                    break;
                }
                count(&shared.reached.resumed);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Adds the record of a watch of a random part of the data, and returns its index.
fn add_watch(shared: &Shared, data: &Data, random: &mut Random) -> usize {
    let mut state = shared.lock();
    let (key, range_end) = data.range(data.keys / PARTS, random).range();

    // Some watches start anywhere in this round, so they read history from the disk, or find it compacted.
    let past = random.between(state.log.base as u64, state.log.revision as u64) as i64 + 1;
    let start_revision = if random.one_in(10) { past } else { 0 };

    let create = WatchCreateRequest {
        key,
        range_end,
        start_revision,
        prev_kv: random.one_in(2),
        progress_notify: true,
        ..Default::default()
    };
    watches::add(&mut state, create)
}
