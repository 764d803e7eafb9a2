//! A client for the etcd v3 protocol, for Stentor and etcd 3.4 to 3.7. [`Client::follow`] keeps a program in step
//! with a range of keys, through outages, compactions and restores.
//!
//! ```no_run
//! use stentor_client::{Client, KeyRange, Update};
//!
//! # async fn example() -> stentor_client::Result<()> {
//! let client = Client::connect(["10.0.0.1:2379", "10.0.0.2:2379", "10.0.0.3:2379"]).await?;
//!
//! // The existing keys, and then every change.
//! let mut tasks = client.follow(KeyRange::prefix("/task/17/"));
//! while let Some(update) = tasks.next().await {
//!     match update? {
//!         // A list of all tasks comes next, and ends with `Synced`. Any task that it lacks is gone.
//!         Update::Reset(_) => println!("listing all tasks"),
//!         Update::Put(task) => println!("start {:?}", task.key()),
//!         Update::Delete(task) => println!("stop {:?}", task.key()),
//!         // The server has discarded changes. The last change of each affected key comes next.
//!         Update::Gap(gap) => eprintln!("{gap}"),
//!         Update::Synced(_) => {}
//!     }
//! }
//! # Ok(())
//! # }
//! ```
//!
//! [`Client`] is cheap to clone, and its methods take `&self`. Most of them return a [`request`]. You set options by
//! calling the request's methods, and send the request by awaiting it.
//!
//! | I want to | call |
//! |---|---|
//! | get the keys of a range, and then every change | [`follow`](Client::follow) |
//! | continue where my program stopped | [`Follow::resume`] |
//! | know whether the keys that I follow are up to date | [`Follow::status`], or [`Follow::monitor`] for another task |
//! | read one key, a range of keys, or their number | [`get`](Client::get), [`list`](Client::list), [`count`](Client::count) |
//! | write or delete | [`put`](Client::put), [`put_all`](Client::put_all), [`delete`](Client::delete), [`delete_range`](Client::delete_range) |
//! | write only if a key has not changed since I read it | [`create`](Client::create), [`replace`](Client::replace), [`delete_unchanged`](Client::delete_unchanged) |
//! | change several keys atomically | [`txn`](Client::txn); `stm`, with the feature `stm`, if the new values depend on the old ones |
//! | get only changes, with filters or previous values, and handle compaction myself | [`watch`](Client::watch) |
//! | see what keys were ten minutes ago, what has changed since, or put them back | `history`, with the feature `history` |
//! | keep a copy of a range in memory | [`reflect`](Client::reflect) |
//! | always have the latest value of one key | [`latest`](Client::latest) |
//! | read and write values of my own types, for example as JSON | `json` or `collection`, with the feature `json` or `typed` |
//! | run a function for each key whenever it changes | `Collection::controller`, with the feature `controller` |
//! | let keys disappear when my program dies | [`lease`](Client::lease) |
//! | register my program so that others find it | `register`, with the feature `coordination` |
//! | let one program at a time do something | `lock`, `election` and `lead`, with the feature `coordination` |
//! | release locks and leases before my program exits | [`close`](Client::close) |
//! | use only the keys below a prefix | [`namespaced`](Client::namespaced) |
//! | connect like `stentorctl`, with the endpoints, certificates and user in the environment | [`ClientBuilder::from_env`] |
//! | set timeouts, credentials, TLS or a proxy | [`Client::builder`] |
//! | know what an error means for me | [`Error::kind`], [`Error::is_retryable`], [`Error::may_have_applied`] |
//! | write only while I am the leader | `Collection::fenced`, `Ownership::txn` |
//! | manage members, backups, alarms, users and roles | the methods listed in `admin`, with the feature `admin` |
//! | monitor the client | [`monitoring`] |
//! | migrate from the crate etcd-client | [the guide](from_etcd_client) |
//!
//! # Types by task
//!
//! | task | types |
//! |---|---|
//! | connect | [`Client`], [`ClientBuilder`], [`Endpoint`], `Tls`, [`Secret`], [`Backoff`] |
//! | name keys and revisions | [`KeyRange`], [`KeyValue`], [`Revision`], [`LeaseId`], [`Bytes`], [`IntoBytes`] |
//! | read and write | [`Listing`], [`Pages`], [`Written`], [`Deleted`], [`Conditional`] |
//! | follow | [`Follow`], [`Update`], [`Reset`], [`Gap`], [`Position`], [`FollowStatus`], [`FollowMonitor`] |
//! | watch | [`Watch`], [`WatchItem`], [`Batch`], [`WatchEvent`], [`EventKind`], [`Prev`], [`WatchEvents`], [`WatchControl`], [`Interruption`] |
//! | keep a copy | [`Reflector`], [`Snapshot`], [`Subscription`], [`Entry`], [`DecodeError`], [`ReflectorStatus`] |
//! | hold leases | [`Lease`], [`LeaseState`], [`LeaseLoss`], [`Granted`], [`LeaseInfo`] |
//! | coordinate programs | `LockGuard`, `Election`, `Leadership`, `Ownership`, `OwnershipLoss`, `Observation`, `Registration` |
//! | handle errors | [`Error`], [`ErrorKind`], [`Result`] |
//!
//! # Questions
//!
//! **What happens when a server restarts or fails?** The client continues with another server, or waits and reconnects.
//! Watches resume without missing or repeating a change, and so do [reflectors](Reflector), which are copies of a range
//! in memory. Reads are retried until the call timeout (5 s by default), and so are writes that certainly had no
//! effect. If a write was sent and no response arrived, the write may have been applied, so it fails with
//! [`Ambiguous`](ErrorKind::Ambiguous).
//!
//! **How long an outage does a lock survive?** Two thirds of its TTL, minus the time to reconnect. One third is lost
//! because the last renewal may be that old when the outage begins. Reconnecting takes up to the
//! [longest pause](Backoff::longest) between attempts, which is 1 s. If the network drops packets, add the
//! [connect timeout](ClientBuilder::connect_timeout), which is 2 s. So a TTL of 10 s leaves a little over 3 s, in which
//! the servers must also have elected their leader. The same goes for leases and leaderships.
//!
//! **How many watches can a client have?** There is no limit, and you can start thousands at once. Up to 256 watches
//! share one HTTP/2 stream. A watch that your program reads slowly doesn't delay the others. By default, it buffers up
//! to 8 MiB of events.
//!
//! **How many connections does the client open?** Up to four to each endpoint: one each for small calls, lists, watches
//! and leases. A connection is opened when it is first needed. Calls go to the endpoints in turn. Create one client for
//! your program and clone it, so that these connections are shared.
//!
//! **How do I test my program?** The crate `stentor-testkit` runs a server inside a test. That server can disconnect
//! clients, lose responses, expire leases and compact history. With tokio's paused clock, timeouts take no real time. A
//! unit test of your handler needs no server, since it can [build updates](Update#testing-a-handler) itself.
//!
//! # Errors in the background
//!
//! Work that keeps running in the background, such as `follow` or a controller, logs its failures and retries by
//! itself. So your program gets no error during an outage. But some errors, such as a missing permission, won't go away
//! until someone corrects a setting. We say that such an error *needs an operator*, and the client also reports it to
//! your program. Most errors are reported only once they have lasted 10 s, so that an operator can replace a role, for
//! example, without stopping every program.
//!
//! This table says when an error is reported to your program:
//!
//! | error | if the work hasn't succeeded yet | if it has succeeded before |
//! |---|---|---|
//! | an outage, or a full store | never | never |
//! | a refused certificate | at once | never |
//! | a refused token from [`credentials_from`](ClientBuilder::credentials_from) | at once | never |
//! | [`PermissionDenied`](ErrorKind::PermissionDenied), [`OtherCluster`](ErrorKind::OtherCluster) | at once | if it lasts 10 s |
//! | a wrong password or token that was given as a fixed value, or an invalid request | at once | at once |
//! | any other error | if it lasts 10 s | if it lasts 10 s |
//!
//! If a certificate or a token from `credentials_from` is refused after the work has succeeded, the client waits for a
//! new certificate or token.
//!
//! The next table says where your program gets the error:
//!
//! | background work | how it reports the error | what it does afterwards |
//! |---|---|---|
//! | [`follow`](Client::follow), `observe` | as an item of the stream | keeps trying |
//! | a [`Reflector`] | from [`failed`](Reflector::failed), [`Subscription::changed`], and calls that wait | keeps trying |
//! | [`latest`](Client::latest) | in place of the value | keeps trying |
//! | a `Registration` | from its method `failed` | keeps trying |
//! | a controller, `lead` | as the result of its future | resigns from its leadership |
//!
//! # Features
//!
//! No feature is enabled by default.
//!
//! | feature | adds |
//! |---|---|
//! | `coordination` | locks, elections and registrations |
//! | `stm` | optimistic transactions |
//! | `typed` | `stm`, and collections of your own types |
//! | `serde` | `Serialize` and `Deserialize` for [`Position`] and [`Revision`] |
//! | `json` | `serde` and `typed`, with values in JSON |
//! | `controller` | `coordination` and `typed`, and controllers |
//! | `admin` | administration of members, alarms, users and roles, and compaction |
//! | `history` | reads by time, and restores of keys; only for Stentor |
//! | `backup` | `admin`, and `Member::snapshot`, which reads a backup of the store and verifies its checksum |
//! | `tls-ring` | TLS by rustls (`Tls`), with ring as the default cryptography provider |
//! | `tls-aws-lc` | TLS by rustls, with aws-lc as the default cryptography provider |
//! | `tls` | TLS without a default provider: the program must supply one |
//! | `tls-native-roots` | trust in the system's certificate authorities |
//! | `tls-webpki-roots` | trust in Mozilla's certificate authorities, compiled into the program |
//! | `rustls-0_23` | a method that takes a provider of rustls 0.23 |
//! | `dangerous` | connections to unverified servers, for tests |
//! | `discovery` | channels of tonic that balance over the registered instances of a service |
//! | `raw` | the messages of the protocol, for tools |
//!
//! If both `tls-ring` and `tls-aws-lc` are enabled, the client prefers aws-lc. Unlike ring, aws-lc supports P-521 keys,
//! which `etcd --auto-tls` creates.
//!
//! # Tracing
//!
//! The client emits events and spans with the crate `tracing`. Their target is `stentor_client` or a module below it. A
//! failing endpoint is reported at the level `WARN`, and a failure from which the client has recovered at `DEBUG`.
//!
//! An invalid value, a failed run of a controller and a lost leadership are also reported at `WARN`. To see these
//! warnings, install a subscriber, for example from the crate `tracing-subscriber`.
//!
//! `Campaign::lead` emits the following events, and so does a controller that runs `while_leading`:
//!
//! | event | level | fields |
//! |---|---|---|
//! | `elected` | `INFO` | `election` |
//! | `leadership lost` | `WARN` | `election`, `reason` |
//! | `resigned`, or `not resigned yet` | `INFO` | `election`; `error`, if there is one |
//!
//! Spans have the level `DEBUG`. If that level is disabled, a span costs only one comparison. No span contains the
//! value of a key, but the span of a watch contains the watched range.
//!
//! | span | what it covers | fields |
//! |---|---|---|
//! | `call` | a unary call with all its attempts | `request`, `tries`, `endpoint` |
//! | `dial` | an attempt to open a connection | `endpoint` |
//! | `watch` | a watch from its start until it ends or is dropped; a child of the span in which it was started | `range` |
//!
//! In the span `call`, the field `request` is the name of the message. When the call ends, the client records the
//! number of `tries` and the `endpoint` of the last attempt.
//!
//! Whenever a server begins to serve a watch, the client emits an event in the watch's span. Its fields are `endpoint`,
//! the watch's `id` on that server, and `from`, which is the first requested revision.
//!
//! # Versions
//!
//! The crate follows semantic versioning: until 1.0, minor versions may contain breaking changes, and patch versions
//! never do. This promise excludes the feature `raw`, because its messages change with the protocol. The crate requires
//! Rust 1.100, and only a minor version may raise that requirement.
//!
//! No type of the gRPC or HTTP library is part of the stable API, except with the feature `discovery`.
//!
//! # Runtime
//!
//! A client runs its tasks on the tokio runtime in which it is built, unless you
//! [give it another runtime](ClientBuilder::runtime). You can call the client from any runtime. A call fails with
//! [`Closed`](ErrorKind::Closed) if it is made outside of a runtime, or after the client's own runtime has shut down.

// docs.rs sets `docsrs` and builds with nightly Rust, so that each item shows the features that it requires.
#![cfg_attr(docsrs, feature(doc_cfg))]
// Some internal types are public only with the feature `raw`.
#![cfg_attr(not(feature = "raw"), allow(unreachable_pub))]
// The lower layers have helpers for the optional ones, all of which a controller uses.
#![cfg_attr(not(feature = "controller"), allow(dead_code, unused_imports))]

// Modules from the lowest layer to the highest. Each uses only those above it.
//
// | module | purpose |
// |---|---|
// | `endpoint` | the address of a member |
// | `cert_dir` | the names of the files in a directory of certificates |
// | `reason` | descriptions of failures that keep their cause |
// | `fault`, `error` | the failure of one attempt, and how to react to it; the error of a call |
// | `error_policy` | decides which failures of background work reach the program |
// | `awaitable` | requests that are sent by awaiting them |
// | `keyspace` | keys, values, ranges and revisions |
// | `transport` | calls: endpoints, connections, retries, authentication |
// | `watch` | watches that resume after interruptions |
// | `client` | the client and its configuration |
// | `settings` | a client's configuration from environment variables |
// | `txn` | transactions |
// | `kv` | reads and writes of keys |
// | `feed` | a task that produces the items of a stream |
// | `follow` | follows a range across compactions and restores |
// | `entry` | decoded values |
// | `history` | reads by time, and restores |
// | `lease` | leases |
// | `cluster` | administration of the cluster |
// | `auth` | users, roles and permissions |
// | `reflector` | local copies of ranges |
// | `typed` | collections of typed values |
// | `coordination` | locks, elections and registrations |
// | `controller` | runs a function for each key whenever it changes |
// | `discovery` | channels of tonic to registered instances |
// | `raw` | messages of the protocol over a single connection |

#[cfg(feature = "admin")]
mod auth;
mod awaitable;
mod cert_dir;
mod client;
#[cfg(feature = "admin")]
mod cluster;
#[cfg(feature = "controller")]
pub mod controller;
#[cfg(feature = "coordination")]
mod coordination;
#[cfg(feature = "discovery")]
pub mod discovery;
mod endpoint;
mod entry;
mod epochs;
mod error;
mod error_policy;
// Public only as the error type of `raw`.
#[cfg_attr(not(feature = "raw"), allow(dead_code))]
mod fault;
mod feed;
mod follow;
#[cfg(feature = "history")]
pub mod history;
mod keyspace;
mod kv;
mod lease;
#[cfg(feature = "raw")]
pub mod raw;
mod reason;
mod reflector;
mod settings;
mod transport;
pub mod txn;
#[cfg(feature = "typed")]
pub mod typed;
mod watch;

#[doc(no_inline)]
pub use bytes::Bytes;
pub use client::{Client, ClientBuilder};
#[cfg(feature = "coordination")]
pub use coordination::{
    Election, Leadership, LockGuard, Observation, Ownership, OwnershipLoss, Registration,
};
pub use endpoint::Endpoint;
pub use entry::{DecodeError, Entry};
pub use error::{Error, ErrorKind, Result};
pub use follow::{Follow, FollowMonitor, FollowStatus, Gap, Position, Reset, Update};
pub use keyspace::{Conditional, IntoBytes, KeyRange, KeyValue, LeaseId, Revision};
pub use kv::{Deleted, Listing, Pages, Written};
pub use lease::{Granted, Lease, LeaseInfo, LeaseLoss, LeaseState};
pub use reflector::{Reflector, ReflectorStatus, Snapshot, Subscription};
#[cfg(feature = "tls")]
pub use transport::Tls;
pub use transport::{Backoff, Secret};
pub use watch::{
    Batch, EventKind, Interruption, Prev, Watch, WatchControl, WatchEvent, WatchEvents, WatchItem,
};

/// Requests that the methods of [`Client`] return. Their methods set options, and awaiting them sends them.
///
/// ```no_run
/// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
/// use stentor_client::{Client, LeaseId, request::Put};
///
/// // Programs rarely need the names of these types.
/// fn registration(client: &Client, lease: LeaseId) -> Put {
///     client.put("/svc/a", "10.0.0.1:80").lease(lease)
/// }
///
/// let lease = client.lease(std::time::Duration::from_secs(10)).await?;
/// registration(&client, lease.id()).await?;
/// # Ok(())
/// # }
/// ```
pub mod request {
    #[cfg(feature = "admin")]
    pub use crate::cluster::{Compact, MemberAdd, MemberList, Top};
    #[cfg(feature = "coordination")]
    pub use crate::coordination::{Campaign, Lock, Observe, Register};
    pub use crate::kv::{
        ConditionalDelete, ConditionalPut, Count, Delete, Get, ListBuilder, Put, PutAll, PutPrev,
        ReadPoint,
    };
    pub use crate::lease::{LeaseBuilder, LeaseGrant, TimeToLive};
    pub use crate::reflector::{Latest, ReflectBuilder};
    #[cfg(feature = "stm")]
    pub use crate::txn::stm::Stm;
    pub use crate::watch::WatchBuilder;
}

/// Optimistic transactions, also known as software transactional memory; see [`Client::stm`](crate::Client::stm).
#[cfg(feature = "stm")]
pub mod stm {
    pub use crate::txn::stm::{Committed, Transaction};
}

/// Administration of the cluster, and of its users and roles.
///
/// | I want to | call |
/// |---|---|
/// | list, add, change and remove members | [`member_list`], [`member_add`], [`member_promote`], [`member_update`], [`member_remove`] |
/// | get the status of one member, free its space, or back it up (feature `backup`) | [`Client::member`], then the methods of [`Member`] |
/// | find the prefixes with the most bytes, keys, writes or watchers | [`Member::top`](admin::Member::top) |
/// | remove old revisions | [`compact`] |
/// | find out why writes are refused | [`alarm_list`], [`alarm_disarm`] |
/// | require a login | [`auth_enable`], [`auth_disable`], [`auth_status`] |
/// | manage users | [`user_add`], [`user_add_without_password`], [`user_list`], [`user_get`], [`user_change_password`], [`user_delete`] |
/// | manage roles | [`role_add`], [`role_grant_permission`], [`role_revoke_permission`], [`role_list`], [`role_get`], [`role_delete`] |
/// | give roles to users | [`user_grant_role`], [`user_revoke_role`] |
///
/// ```no_run
/// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
/// for member in client.member_list().await? {
///     for url in &member.client_urls {
///         let status = client.member(url)?.status().await?;
///         println!("{} has {} bytes and problems {:?}", member.name, status.db_size, status.errors);
///     }
/// }
/// # Ok(())
/// # }
/// ```
///
/// [`Client::member`]: Client::member
/// [`Member`]: admin::Member
/// [`alarm_disarm`]: Client::alarm_disarm
/// [`alarm_list`]: Client::alarm_list
/// [`auth_disable`]: Client::auth_disable
/// [`auth_enable`]: Client::auth_enable
/// [`auth_status`]: Client::auth_status
/// [`compact`]: Client::compact
/// [`member_add`]: Client::member_add
/// [`member_list`]: Client::member_list
/// [`member_promote`]: Client::member_promote
/// [`member_remove`]: Client::member_remove
/// [`member_update`]: Client::member_update
/// [`role_add`]: Client::role_add
/// [`role_delete`]: Client::role_delete
/// [`role_get`]: Client::role_get
/// [`role_grant_permission`]: Client::role_grant_permission
/// [`role_list`]: Client::role_list
/// [`role_revoke_permission`]: Client::role_revoke_permission
/// [`user_add_without_password`]: Client::user_add_without_password
/// [`user_add`]: Client::user_add
/// [`user_change_password`]: Client::user_change_password
/// [`user_delete`]: Client::user_delete
/// [`user_get`]: Client::user_get
/// [`user_grant_role`]: Client::user_grant_role
/// [`user_list`]: Client::user_list
/// [`user_revoke_role`]: Client::user_revoke_role
#[cfg(feature = "admin")]
pub mod admin {
    pub use crate::auth::{Access, AuthStatus, Permission};
    #[cfg(feature = "backup")]
    pub use crate::cluster::Backup;
    pub use crate::cluster::{
        Alarm, AlarmKind, HashKv, Member, MemberAdded, MemberId, MemberInfo, MemberStatus,
        PrefixUsage, Usage, UsageOrder,
    };
}

/// Status, events and counters of a client.
///
/// [`Client::status`](crate::Client::status) returns the health of each endpoint,
/// [`ClientBuilder::on_event`](crate::ClientBuilder::on_event) sets a callback for failures and recoveries, and
/// [`ClientBuilder::metrics`](crate::ClientBuilder::metrics) passes the counters to a metrics library.
///
/// ```no_run
/// # async fn example() -> stentor_client::Result<()> {
/// use stentor_client::Client;
/// use stentor_client::monitoring::ClientEvent;
///
/// let client = Client::builder(["10.0.0.1:2379", "10.0.0.2:2379"]).on_event(|event| {
///     if let ClientEvent::EndpointDown { endpoint, reason, .. } = event {
///         eprintln!("{endpoint}: {reason}");
///     }
/// });
/// let client = client.connect().await?;
/// # Ok(())
/// # }
/// ```
pub mod monitoring {
    pub use crate::client::{ClientStatus, EndpointProblem, EndpointStatus};
    pub use crate::transport::{ClientEvent, Counter, Metrics};
}

#[doc = include_str!("guides/from-etcd-client.md")]
pub mod from_etcd_client {}

/// Compiles the code examples of the README as documentation tests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

/// Compiles the program of the tutorial as a documentation test.
#[cfg(doctest)]
#[doc = include_str!("guides/first-program.md")]
struct FirstProgram;
