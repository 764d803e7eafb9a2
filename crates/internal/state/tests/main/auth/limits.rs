//! The space and the memory of users and roles.

use stentor_mvcc::engine::memory::Disk;
use stentor_proto::authpb::permission::Type;
use stentor_proto::etcdserverpb::{AuthRoleDeleteRequest, RangeRequest};
use stentor_proto::storagepb::{AuthChange, auth_change::Change, log_entry::Op};
use stentor_state::auth::AccessRequest;
use stentor_state::{Caller, OverLimit, StateStore};

use super::{add_role, add_user, change, grant, grant_role, permission, revoke, store_on};
use crate::open;

fn check_limits(store: &StateStore, change: Change) -> Result<u64, OverLimit> {
    let change = Some(change);
    store.view().check_limits(&Op::Auth(AuthChange { change }))
}

fn grant_key(role: &str, key: &str) -> Change {
    grant(role, permission(Type::Readwrite, key, ""))
}

#[test]
fn accounts_count_as_announced_and_the_same_after_a_restart() {
    let disk = Disk::new();
    let store = store_on(&disk);
    let at_first = store.view().used_bytes();

    for growing in [
        add_role("team"),
        grant_key("team", "k"),
        grant_role("alice", "team"),
    ] {
        let before = store.view().used_bytes();
        let announced = check_limits(&store, growing.clone()).unwrap();
        change(&store, growing.clone()).unwrap();
        assert!(announced > 0);
        assert_eq!(store.view().used_bytes(), before + announced);
        assert_eq!(check_limits(&store, growing), Ok(0));
    }

    let counted = store.view().used_bytes();
    drop(store);
    let store = open(&disk);
    assert_eq!(store.view().used_bytes(), counted);

    let role = "team".to_owned();
    change(&store, Change::RoleDelete(AuthRoleDeleteRequest { role })).unwrap();
    assert_eq!(store.view().used_bytes(), at_first);
}

#[test]
fn a_store_beyond_the_limits_applies_entries_opens_and_shrinks() {
    let disk = Disk::new();
    let store = store_on(&disk);
    let large = "k".repeat(9 << 20);
    assert_eq!(
        check_limits(&store, grant_key("app", &large)),
        Err(OverLimit::Account)
    );

    change(&store, grant_key("app", &large)).unwrap();
    for n in 0..14 {
        change(&store, add_role(&n.to_string())).unwrap();
        change(&store, grant_key(&n.to_string(), &large)).unwrap();
    }
    drop(store);
    let store = open(&disk);
    assert_eq!(
        check_limits(&store, add_user("bob")),
        Err(OverLimit::Accounts)
    );

    assert_eq!(check_limits(&store, revoke("app", &large, "")), Ok(0));
    change(&store, revoke("app", &large, "")).unwrap();
    assert!(check_limits(&store, add_user("bob")).is_ok());
}

#[test]
fn users_share_the_memory_of_a_large_role() {
    const USERS: usize = 100;

    let store = store_on(&Disk::new());
    for n in 0..300 {
        change(&store, grant_key("app", &format!("k{n}"))).unwrap();
    }
    let users: Vec<_> = (0..USERS).map(|n| format!("user{n}")).collect();
    for user in &users {
        for step in [
            add_user(user),
            add_role(user),
            grant_key(user, user),
            grant_role(user, user),
            grant_role(user, "app"),
        ] {
            change(&store, step).unwrap();
        }
    }

    let view = store.view();
    let range = RangeRequest {
        key: "k7".into(),
        ..Default::default()
    };
    let allocated = allocation_counter::measure(|| {
        for user in &users {
            let caller = Caller::named(user.as_str());
            view.authorize(&caller, &AccessRequest::Range(&range))
                .unwrap();
        }
    });
    let counted = view.auth().counted_bytes();
    assert!(allocated.bytes_max < counted, "{allocated:?}, {counted}");
}
