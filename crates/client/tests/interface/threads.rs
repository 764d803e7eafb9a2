//! Checks at compile time that every public type can be shared between threads, and that every future can be moved to
//! another thread.

use std::collections::BTreeSet;
use std::future::IntoFuture;
use std::time::Duration;

use stentor_client::admin::*;
use stentor_client::monitoring::*;
use stentor_client::request::*;
use stentor_client::stm::*;
use stentor_client::txn::*;
use stentor_client::*;

fn shared<T: Send + Sync + ?Sized>() {}

fn moved<T: IntoFuture<IntoFuture: Send>>(_: T) {}

macro_rules! shared {
    ($($type:ty),* $(,)?) => { $(shared::<$type>();)* };
}

#[test]
fn public_types_are_send_and_sync() {
    shared![
        Access,
        AuthStatus,
        Permission,
        Backoff,
        ClientBuilder,
        Client,
        MemberAdd,
        MemberAdded,
        MemberId,
        MemberInfo,
        MemberList,
        Secret,
        Campaign,
        Election,
        Leadership,
        Observation,
        Observe,
        Endpoint,
        Error,
        ErrorKind,
        Result<()>,
        KeyValue,
        LeaseId,
        Compact,
        Count,
        Delete,
        Deleted,
        Get,
        Put,
        PutPrev,
        Written,
        Granted,
        Lease,
        LeaseBuilder,
        LeaseGrant,
        LeaseInfo,
        LeaseLoss,
        LeaseState,
        TimeToLive,
        ListBuilder,
        Listing,
        Pages,
        Follow,
        Gap,
        stentor_client::Reset,
        Position,
        Update,
        Lock,
        LockGuard,
        Alarm,
        AlarmKind,
        HashKv,
        Member,
        MemberStatus,
        Backup,
        ClientEvent,
        Counter,
        dyn Metrics,
        PutAll,
        ReadPoint,
        Ownership,
        OwnershipLoss,
        KeyRange,
        DecodeError,
        Latest,
        Entry<String>,
        ReflectBuilder,
        Reflector,
        ReflectorStatus,
        Snapshot,
        Subscription,
        FollowMonitor,
        FollowStatus,
        EndpointProblem,
        EndpointStatus,
        ClientStatus,
        Revision,
        Committed<String>,
        Stm<'static, String>,
        Transaction,
        ConditionalDelete,
        ConditionalPut,
        Conditional,
        ConditionalTxn,
        Txn,
        TxnOutcome,
        Batch,
        WatchEvent,
        EventKind,
        WatchEvents,
        Interruption,
        Prev,
        Watch,
        WatchBuilder,
        WatchControl,
        WatchItem,
        Compare,
        DeleteOp,
        GetOp,
        ListOp,
        Nested,
        Op,
        OpResult,
        Operand<u64>,
        PutOp,
        Subject,
        Top,
        Usage,
        UsageOrder,
        PrefixUsage,
    ];

    {
        use stentor_client::history::{
            Difference, History, Moment, RestorePlan, Scan, Stamp, Version,
        };
        shared![
            Difference,
            History,
            Moment,
            RestorePlan,
            Scan<Version>,
            Stamp,
            Version
        ];
    }

    #[cfg(feature = "tls")]
    shared![Tls];
    #[cfg(feature = "raw")]
    {
        use stentor_client::raw;
        shared![raw::Client, raw::Error, raw::Responses<()>];
    }
}

#[test]
fn every_public_type_is_checked() {
    // Values of these are types in the list above.
    let no_types = ["IntoBytes"];
    let exported = include_str!("../../src/lib.rs")
        .split(';')
        .filter_map(|item| item.split("pub use ").nth(1));
    let names = exported.flat_map(|names| names.split(|c: char| !c.is_alphanumeric() && c != '_'));
    let types: BTreeSet<_> = names
        .filter(|name| name.starts_with(char::is_uppercase))
        .collect();
    assert!(types.len() > 80, "the exported types could not be read");
    let here = include_str!("threads.rs");
    let listed: BTreeSet<_> = here
        .split(|c: char| !c.is_alphanumeric() && c != '_')
        .collect();
    let forgotten: Vec<_> = types
        .iter()
        .filter(|name| !listed.contains(**name) && !no_types.contains(name))
        .collect();
    assert!(forgotten.is_empty(), "not checked: {forgotten:?}");
}

/// Never called: compiling it is the check.
#[allow(dead_code, unused_must_use, clippy::too_many_lines)]
fn futures_are_moved(
    (client, lease, member): (&'static Client, &'static Lease, &'static Member),
    (builder, alarm): (ClientBuilder, Alarm),
) {
    let revision = Revision::FIRST;
    let id = lease.id();

    moved(Client::connect(["a:1"]));
    moved(builder.connect());
    moved(client.sync_endpoints());

    moved(client.get("a"));
    moved(client.put("a", "1"));
    moved(client.put("a", "1").prev_kv());
    moved(client.put_all([("a", "1")]));
    moved(client.delete("a"));
    moved(client.compact(revision));
    moved(client.create("a", "1"));
    moved(client.replace("a", "1", revision));
    moved(client.delete_unchanged("a", revision));
    moved(client.txn());
    moved(client.stm(|t| async move { t.get("a").await }));

    moved(client.list(KeyRange::key("a")));
    moved(client.list(KeyRange::key("a")).last());
    moved(client.count(KeyRange::key("a")));
    moved(Box::leak(Box::new(client.list(KeyRange::key("a")).pages())).next());
    moved(client.watch(KeyRange::key("a")));
    moved(client.close());
    moved(client.latest("a"));

    moved(client.lease(Duration::from_secs(1)));
    moved(client.lease_grant(Duration::from_secs(1)));
    moved(client.lease_renew(id));
    moved(client.lease_revoke(id));
    moved(client.lease_list());
    moved(client.lease_time_to_live(id));
    moved(lease.lost());
    moved(lease.doubted());
    moved(lease.revoke());
    moved(futures_util::StreamExt::count(lease.changes()));

    moved(client.lock("a"));
    moved(client.lock("a").try_lock());
    moved(client.election("a").campaign("me"));
    moved(Box::leak(Box::new(client.election("a"))).leader());
    moved(client.election("a").observe());

    moved(client.alarm_list());
    moved(client.alarm_disarm(alarm));

    moved(client.auth_enable());
    moved(client.auth_disable());
    moved(client.auth_status());
    moved(client.user_add("a", "1"));
    moved(client.user_add_without_password("a"));
    moved(client.user_get("a"));
    moved(client.user_list());
    moved(client.user_delete("a"));
    moved(client.user_change_password("a", "1"));
    moved(client.user_grant_role("a", "b"));
    moved(client.user_revoke_role("a", "b"));
    moved(client.role_add("b"));
    moved(client.role_get("b"));
    moved(client.role_list());
    moved(client.role_delete("b"));
    moved(client.role_grant_permission("b", Permission::read(KeyRange::key("k"))));
    moved(client.role_revoke_permission("b", KeyRange::key("k")));

    moved(client.member_list());
    moved(client.member_add(["a:1"]));
    moved(client.member_remove(MemberId::new(1)));
    moved(client.member_update(MemberId::new(1), ["a:1"]));
    moved(client.member_promote(MemberId::new(1)));

    moved(member.status());
    moved(member.hash_kv(revision));
    moved(member.defragment());
    moved(member.move_leader(MemberId::new(1)));
    moved(member.snapshot());
}

/// Like above, for the messages of the protocol.
#[cfg(feature = "raw")]
#[allow(dead_code)]
fn raw_futures_are_moved(
    client: &'static stentor_client::raw::Client,
    responses: &'static mut stentor_client::raw::Responses<()>,
) {
    moved(stentor_client::raw::Client::connect_with(Client::builder(
        ["a:1"],
    )));
    moved(client.call(stentor_proto::etcdserverpb::RangeRequest::default()));
    moved(client.range_stream(Default::default()));
    moved(client.snapshot());
    moved(client.renew(1));
    moved(responses.next());
    moved(
        Client::builder(["a:1"])
            .build()
            .unwrap()
            .watch(KeyRange::all())
            .with_responses(),
    );
}

/// Like above, for streams that must be opened first.
#[allow(dead_code)]
fn streams_are_moved(
    (watch, events, observation): (
        &'static mut Watch,
        &'static mut WatchEvents,
        &'static mut Observation,
    ),
    (follow, copy, subscription): (
        &'static mut Follow,
        &'static Reflector,
        &'static mut Subscription,
    ),
    (guard, leads, resigns, t): (
        LockGuard,
        &'static Leadership,
        Leadership,
        &'static Transaction,
    ),
    snapshot: &'static mut Backup,
) {
    moved(watch.next());
    moved(events.next());
    moved(observation.next());
    moved(subscription.changed());
    moved(follow.next());
    moved(snapshot.next());
    moved(copy.ready());
    moved(copy.wait_for(Revision::FIRST));
    moved(guard.lost());
    moved(guard.unlock());
    moved(leads.lost());
    moved(leads.proclaim("me"));
    moved(resigns.resign());
    moved(t.get("a"));
    moved(t.stored("a"));
}

/// Like above, for history.
#[allow(dead_code)]
fn history_futures_are_moved(
    (past, member): (&'static history::History, &'static Member),
    plan: &'static mut history::RestorePlan,
) {
    moved(past.resolve(Revision::FIRST));
    moved(past.oldest());
    moved(past.versions("a").read_all());
    moved(past.plan_restore(KeyRange::all(), Revision::FIRST));
    moved(plan.apply());
    moved(member.top(""));
}

/// Like above, for typed values, controllers and registrations.
#[allow(dead_code)]
fn typed_futures_are_moved(
    (client, copy): (&'static Client, &'static Reflector),
    (entry, registration): (&'static Entry<u32>, Registration),
) {
    use stentor_client::controller::{Context, Controller, Next};
    use stentor_client::typed::{Codec, Collection, Json};

    shared![
        Context,
        Controller<'_, u32>,
        Next,
        dyn Codec<u32>,
        stentor_client::Bytes,
        Collection<u32>,
        Json,
        Register,
        Registration
    ];

    let numbers: &'static Collection<u32> = Box::leak(Box::new(client.json("/numbers/")));
    moved(numbers.get("a"));
    moved(numbers.put("a", &1));
    moved(numbers.create("a", &1));
    moved(numbers.update("a", |number| *number += 1));
    moved(numbers.update_or_insert("a", |number| number.unwrap_or(0) + 1));
    moved(numbers.delete("a"));
    moved(numbers.delete_unchanged(entry));
    moved(numbers.list());
    moved(numbers.latest("a"));

    moved(copy.wait_until(|pairs| pairs.is_empty()));
    moved(client.register("a", "1"));
    moved(registration.close());
    moved(client.election("a").campaign("").lead(async |leadership| {
        leadership.txn().await?;
        numbers.put("a", &1).await
    }));

    let controller = numbers
        .controller()
        .while_leading(&client.election("a"))
        .on_start(async |now, _| -> stentor_client::Result<()> {
            numbers.put("count", &(now.len() as u32)).await?;
            Ok(())
        });
    moved(
        controller.run(async |number, _| -> stentor_client::Result<Next> {
            numbers.put(number.pair().key(), &2).await?;
            Ok(Next::on_change())
        }),
    );
}
