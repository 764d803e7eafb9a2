//! Simulates the shop: writes its past into an empty store, and then acts as its programs.

use std::ops::Range;
use std::time::Duration;

use stentor_node::{BEFORE_FIRST, Disks, Node, ProposeError};
use stentor_proto::authpb::{Permission, permission};
use stentor_proto::etcdserverpb::watch_client::WatchClient;
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, WatchCreateRequest, WatchRequest,
};
use stentor_proto::storagepb::{LogEntry, auth_change::Change};
use stentor_proto::{KeyInterval, Revision};
use stentor_state::{Caller, StateStore};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tonic::transport::Endpoint;
use tower::BoxError;

use super::shop::{self, CHECKOUT, INSTANCES, MISTAKE, PROGRAM, START};

/// The password of all users.
const PASSWORD: &str = "demo";

/// Roles, with the prefixes that they may read and write.
const ROLES: [(&str, &[&str]); 4] = [
    ("root", &[]),
    ("operator", &["/catalog/", "/config/", "/flags/"]),
    (
        "editor",
        &["/catalog/", "/config/checkout/banner", "/config/search/"],
    ),
    (
        "service",
        &["/elections/", "/locks/", "/orders/", "/services/"],
    ),
];

/// Users, with their role.
const USERS: [(&str, &str); 6] = [
    ("root", "root"),
    ("alice", "operator"),
    ("bob", "operator"),
    ("carol", "editor"),
    ("deploy-bot", "operator"),
    (PROGRAM, "service"),
];

/// A program that watches a prefix.
pub(super) struct WatchingProgram {
    name: &'static str,
    prefix: &'static str,
    is_stuck: bool,
}

pub(super) const WATCHERS: [WatchingProgram; 4] = [
    WatchingProgram {
        name: "cart/1.9.3",
        prefix: "/config/cart/",
        is_stuck: false,
    },
    WatchingProgram {
        name: "checkout/2.14.0",
        prefix: "/config/checkout/",
        is_stuck: false,
    },
    WatchingProgram {
        name: "gateway/3.2.1",
        prefix: "/services/",
        is_stuck: false,
    },
    WatchingProgram {
        name: "analytics/0.7.0",
        prefix: "/orders/",
        is_stuck: true,
    },
];

/// Time after which each watch is restarted, so that the stuck watcher never falls behind the compacted revision.
const WATCH_TIME: Duration = Duration::from_secs(3600);

/// Writes the past of the shop to empty disks. Returns the revision of the bad change.
pub(super) fn write_past(disks: &Disks, now_unix_ms: u64) -> Result<Revision, stentor_mvcc::Error> {
    let store = StateStore::open_shared(disks.storage()?.engine, Default::default())?;

    store.apply(&past_entries(0..MISTAKE + 1, now_unix_ms), BEFORE_FIRST)?;
    let mistake = store.view().revision();

    store.apply(&past_entries(MISTAKE + 1..START, now_unix_ms), BEFORE_FIRST)?;
    Ok(mistake)
}

/// Returns the log entries for a range of the shop's seconds, with timestamps such that [`START`] is now.
fn past_entries(seconds: Range<u64>, now_unix_ms: u64) -> Vec<LogEntry> {
    let mut entries = Vec::new();
    for second in seconds {
        let jitter_ms = second * 389 % 1000;
        let time_unix_ms = now_unix_ms.saturating_sub((START - second) * 1000) + jitter_ms;

        for (user, op) in shop::writes(second, second > MISTAKE) {
            entries.push(LogEntry {
                time_unix_ms,
                user: user.to_owned(),
                records_user: true,
                op: Some(op),
                ..LogEntry::default()
            });
        }
    }
    entries
}

/// Adds the users and roles. Authentication stays off, so that nobody has to log in.
pub(super) async fn add_accounts(node: &Node) -> Result<(), ProposeError> {
    let hash = node
        .accounts
        .hash_password(PASSWORD.to_owned(), String::new())
        .await?;

    for change in role_changes().into_iter().chain(user_changes(&hash)) {
        node.accounts.change(&Caller::Member, change).await?;
    }
    Ok(())
}

fn role_changes() -> Vec<Change> {
    let mut changes = Vec::new();
    for (role, prefixes) in ROLES {
        changes.push(Change::RoleAdd(AuthRoleAddRequest {
            name: role.to_owned(),
        }));

        for prefix in prefixes {
            let (key, range_end) = KeyInterval::prefix(*prefix).to_wire();
            let perm = Some(Permission {
                perm_type: permission::Type::Readwrite.into(),
                key,
                range_end,
            });
            changes.push(Change::RoleGrantPermission(
                AuthRoleGrantPermissionRequest {
                    name: role.to_owned(),
                    perm,
                },
            ));
        }
    }
    changes
}

fn user_changes(hashed_password: &str) -> Vec<Change> {
    let mut changes = Vec::new();
    for (user, role) in USERS {
        let request = AuthUserAddRequest {
            name: user.to_owned(),
            hashed_password: hashed_password.to_owned(),
            ..Default::default()
        };
        changes.push(Change::UserAdd(request));
        changes.push(Change::UserGrantRole(AuthUserGrantRoleRequest {
            user: user.to_owned(),
            role: role.to_owned(),
        }));
    }
    changes
}

/// Makes the writes of each second, and keeps the leases alive. Never returns.
///
/// Errors are ignored: the user may fill the quota or revoke leases, and the shop recovers with its later writes.
pub(super) async fn keep_writing(node: &Node) {
    let mut ticks = interval(Duration::from_secs(1));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    for second in START.. {
        ticks.tick().await;

        // Renew one lease per second, in rotation. A TTL of 0 means that the lease no longer exists.
        let lease = shop::lease(second as usize % INSTANCES.len());
        let ttls = node.leases.renew(&[lease.id]).await;
        let is_gone = matches!(ttls.as_deref(), Ok([0]));
        if is_gone {
            let _ = node
                .leases
                .grant(&Caller::named(PROGRAM), lease.id, lease.ttl)
                .await;
        }

        for (user, op) in shop::writes(second, is_checkout_broken(node)) {
            let _ = node.writes.write(&Caller::named(user), op).await;
        }
    }
}

fn is_checkout_broken(node: &Node) -> bool {
    let view = node.view();
    match view.pair_at(CHECKOUT.as_bytes(), view.revision()) {
        Ok(Some(settings)) => shop::breaks_checkout(&settings.value),
        Ok(None) | Err(_) => true,
    }
}

impl WatchingProgram {
    /// Watches the server at `url`. Never returns.
    pub(super) async fn keep_watching(&self, url: &str) {
        loop {
            // A watch fails if the user enables authentication.
            let _ = timeout(WATCH_TIME, self.watch(url)).await;
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Runs one watch call. This uses raw gRPC, since the client library reads ahead and so would never appear stuck.
    async fn watch(&self, url: &str) -> Result<(), BoxError> {
        let (key, range_end) = KeyInterval::prefix(self.prefix).to_wire();
        let create = WatchCreateRequest {
            key,
            range_end,
            ..WatchCreateRequest::default()
        };
        let request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };

        // A flow control window of 0 keeps the server from sending anything to the stuck watcher.
        let endpoint = Endpoint::from_shared(url.to_owned())?
            .initial_stream_window_size(self.is_stuck.then_some(0));
        let mut client = WatchClient::new(endpoint.user_agent(self.name)?.connect_lazy());

        let mut responses = client
            .watch(tokio_stream::once(request))
            .await?
            .into_inner();
        while responses.message().await?.is_some() {}
        Ok(())
    }
}
