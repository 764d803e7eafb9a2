//! Benchmarks of permission checks: `cargo bench -p stentor-state --no-default-features`.

use divan::{Bencher, black_box};
use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_proto::authpb::{Permission, permission::Type};
use stentor_proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, PutRequest, RangeRequest,
};
use stentor_proto::storagepb::{AuthChange, auth_change::Change, log_entry::Op};
use stentor_state::auth::Request;
use stentor_state::{Caller, Store, View};

const USERS: usize = 1_000;
const PERMISSIONS: usize = 100;

fn main() {
    divan::main();
}

/// Creates users with a role each, and returns the state with one of them.
fn enabled() -> Result<(View, Caller), stentor_mvcc::Error> {
    let store = Store::open(MemoryEngine::open(&Disk::new())?, Default::default())?;
    let change = |change| {
        store
            .execute(Op::Auth(AuthChange {
                change: Some(change),
            }))
            .map(drop)
    };
    for n in 0..USERS {
        let user = if n == 0 {
            "root".into()
        } else {
            format!("user{n}")
        };
        let role = format!("role{n}");
        let role = if n == 0 { "root".into() } else { role };
        change(Change::UserAdd(AuthUserAddRequest {
            name: user.clone(),
            ..Default::default()
        }))?;
        if n > 0 {
            change(Change::RoleAdd(AuthRoleAddRequest { name: role.clone() }))?;
            for key in 0..PERMISSIONS {
                let (key, range_end) = (
                    format!("{n}/{key:03}/").into(),
                    format!("{n}/{key:03}0").into(),
                );
                let perm = Some(Permission {
                    perm_type: Type::Readwrite.into(),
                    key,
                    range_end,
                });
                change(Change::RoleGrantPermission(
                    AuthRoleGrantPermissionRequest {
                        name: role.clone(),
                        perm,
                    },
                ))?;
            }
        }
        change(Change::UserGrantRole(AuthUserGrantRoleRequest {
            user,
            role,
        }))?;
    }
    change(Change::Enable(AuthEnableRequest {}))?;
    Ok((store.view(), Caller::named("user500")))
}

fn authorize(bencher: Bencher<'_, '_>, request: &Request<'_>) {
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
    authorize(bencher, &Request::Put(&put));
}

#[divan::bench]
fn get(bencher: Bencher<'_, '_>) {
    authorize(
        bencher,
        &Request::Range(&RangeRequest {
            key: "500/042/pod".into(),
            ..Default::default()
        }),
    );
}
