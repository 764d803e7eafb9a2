//! Benchmarks of permission checks: `cargo bench -p stentor-state --no-default-features`.

use divan::{Bencher, black_box};
use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_proto::authpb::{Permission, permission::Type};
use stentor_proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, PutRequest, RangeRequest,
};
use stentor_proto::storagepb::{AuthChange, auth_change::Change, log_entry::Op};
use stentor_state::auth::AccessRequest;
use stentor_state::{Caller, StateStore, StateView};

const USERS: usize = 1_000;
const PERMISSIONS: usize = 100;

fn main() {
    divan::main();
}

/// Creates users with a role each, and returns the state with one of them.
fn enabled() -> Result<(StateView, Caller), stentor_mvcc::Error> {
    let store = StateStore::open(MemoryEngine::open(&Disk::new())?, Default::default())?;
    add_user(&store, "root", "root")?;
    for n in 1..USERS {
        let role = add_role(&store, n)?;
        add_user(&store, &format!("user{n}"), &role)?;
    }

    change(&store, Change::Enable(AuthEnableRequest {}))?;
    Ok((store.view(), Caller::named("user500")))
}

/// Adds a role with permissions for prefixes below `n/`, and returns its name.
fn add_role(store: &StateStore, n: usize) -> Result<String, stentor_mvcc::Error> {
    let name = format!("role{n}");
    let role = AuthRoleAddRequest { name: name.clone() };
    change(store, Change::RoleAdd(role))?;

    for key in 0..PERMISSIONS {
        let permission = Permission {
            perm_type: Type::Readwrite.into(),
            key: format!("{n}/{key:03}/").into(),
            range_end: format!("{n}/{key:03}0").into(),
        };
        let grant = AuthRoleGrantPermissionRequest {
            name: name.clone(),
            perm: Some(permission),
        };
        change(store, Change::RoleGrantPermission(grant))?;
    }
    Ok(name)
}

fn add_user(store: &StateStore, name: &str, role: &str) -> Result<(), stentor_mvcc::Error> {
    let user = AuthUserAddRequest {
        name: name.to_owned(),
        ..Default::default()
    };
    change(store, Change::UserAdd(user))?;

    let grant = AuthUserGrantRoleRequest {
        user: name.to_owned(),
        role: role.to_owned(),
    };
    change(store, Change::UserGrantRole(grant))
}

fn change(store: &StateStore, change: Change) -> Result<(), stentor_mvcc::Error> {
    let change = Some(change);
    store.execute(Op::Auth(AuthChange { change }))?;
    Ok(())
}

fn authorize(bencher: Bencher<'_, '_>, request: &AccessRequest<'_>) {
    match enabled() {
        Ok((view, caller)) => {
            assert!(
                view.authorize(&caller, request).is_ok()
                    && view.authorize(&Caller::named("user1"), request).is_err()
            );
            bencher.bench_local(|| view.authorize(black_box(&caller), black_box(request)));
        }
        Err(error) => panic!("{error}"),
    }
}

#[divan::bench]
fn put(bencher: Bencher<'_, '_>) {
    let put = PutRequest {
        key: "500/042/pod".into(),
        value: vec![0; 256].into(),
        ..Default::default()
    };
    authorize(bencher, &AccessRequest::Put(&put));
}

#[divan::bench]
fn get(bencher: Bencher<'_, '_>) {
    authorize(
        bencher,
        &AccessRequest::Range(&RangeRequest {
            key: "500/042/pod".into(),
            ..Default::default()
        }),
    );
}
