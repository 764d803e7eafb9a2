//! Users, roles and permissions. The property test is in `random.rs`.

mod limits;
mod random;

use stentor_mvcc::engine::memory::Disk;
use stentor_mvcc::internal::work;
use stentor_mvcc::{Error, LogPosition};
use stentor_proto::EtcdError;
use stentor_proto::authpb::{Permission, UserAddOptions, permission::Type};
use stentor_proto::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
    AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
    AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGrantRoleRequest,
    AuthUserRevokeRoleRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    request_op,
};
use stentor_proto::storagepb::{AuthChange, LogEntry, Login, auth_change::Change, log_entry::Op};
use stentor_state::auth::{AccessRequest, UserIdentity};
use stentor_state::{Caller, StateStore};

use crate::snapshots::snapshot;
use crate::{open, read_all, restored};

pub(crate) fn add_user(name: &str) -> Change {
    let (name, hashed_password) = (name.to_owned(), "a hash".to_owned());
    Change::UserAdd(AuthUserAddRequest {
        name,
        hashed_password,
        ..Default::default()
    })
}

pub(crate) fn add_role(name: &str) -> Change {
    Change::RoleAdd(AuthRoleAddRequest {
        name: name.to_owned(),
    })
}

pub(crate) fn grant_role(user: &str, role: &str) -> Change {
    Change::UserGrantRole(AuthUserGrantRoleRequest {
        user: user.to_owned(),
        role: role.to_owned(),
    })
}

pub(crate) fn permission(kind: Type, key: &str, range_end: &str) -> Permission {
    let (key, range_end) = (key.to_owned().into(), range_end.to_owned().into());
    Permission {
        perm_type: kind.into(),
        key,
        range_end,
    }
}

pub(crate) fn grant(role: &str, perm: Permission) -> Change {
    Change::RoleGrantPermission(AuthRoleGrantPermissionRequest {
        name: role.to_owned(),
        perm: Some(perm),
    })
}

fn revoke(role: &str, key: &str, range_end: &str) -> Change {
    let (key, range_end) = (key.to_owned().into(), range_end.to_owned().into());
    Change::RoleRevokePermission(AuthRoleRevokePermissionRequest {
        role: role.to_owned(),
        key,
        range_end,
    })
}

fn enable() -> Change {
    Change::Enable(AuthEnableRequest {})
}

pub(crate) fn change(store: &StateStore, change: Change) -> Result<(), EtcdError> {
    match store.execute(Op::Auth(AuthChange {
        change: Some(change),
    })) {
        Ok(_) => Ok(()),
        Err(Error::Refused(refusal)) => Err(refusal),
        Err(error) => panic!("{error}"),
    }
}

/// Creates a store with the users `root` and `alice`. `alice` has the role `app`.
pub(crate) fn store_on(disk: &Disk) -> StateStore {
    let store = open(disk);
    let changes = [
        add_user("root"),
        grant_role("root", "root"),
        add_role("app"),
        add_user("alice"),
        grant_role("alice", "app"),
        enable(),
    ];
    changes
        .into_iter()
        .for_each(|wanted| change(&store, wanted).unwrap());
    store
}

fn may_read(store: &StateStore, key: &str) -> Result<(), EtcdError> {
    let range = RangeRequest {
        key: key.to_owned().into(),
        ..Default::default()
    };
    store
        .view()
        .authorize(&Caller::named("alice"), &AccessRequest::Range(&range))
}

#[test]
fn changes_follow_the_rules_of_etcd() {
    let store = open(&Disk::new());
    let named = |name: &str| name.to_owned();
    let delete_user = |name| Change::UserDelete(AuthUserDeleteRequest { name: named(name) });
    let delete_role = |role| Change::RoleDelete(AuthRoleDeleteRequest { role: named(role) });
    let revoke_role = |name, role| {
        Change::UserRevokeRole(AuthUserRevokeRoleRequest {
            name: named(name),
            role: named(role),
        })
    };
    let read = || permission(Type::Read, "k", "");

    let steps = [
        (enable(), Err(EtcdError::RootUserNotExist)),
        (add_user(""), Err(EtcdError::UserEmpty)),
        (add_user("root"), Ok(())),
        (add_user("root"), Err(EtcdError::UserAlreadyExist)),
        (enable(), Err(EtcdError::RootRoleNotExist)),
        // The role `root` exists without being added.
        (grant_role("root", "root"), Ok(())),
        (grant_role("root", "root"), Ok(())),
        (grant_role("root", "app"), Err(EtcdError::RoleNotFound)),
        (grant_role("bob", "app"), Err(EtcdError::UserNotFound)),
        (add_role(""), Err(EtcdError::RoleEmpty)),
        (add_role("app"), Ok(())),
        (add_role("app"), Err(EtcdError::RoleAlreadyExist)),
        (enable(), Ok(())),
        (enable(), Ok(())),
        (delete_user("root"), Err(EtcdError::InvalidAuthMgmt)),
        (delete_role("root"), Err(EtcdError::InvalidAuthMgmt)),
        (revoke_role("root", "root"), Err(EtcdError::InvalidAuthMgmt)),
        (delete_user("bob"), Err(EtcdError::UserNotFound)),
        (revoke_role("root", "app"), Err(EtcdError::RoleNotGranted)),
        (
            Change::RoleGrantPermission(AuthRoleGrantPermissionRequest {
                name: named("app"),
                perm: None,
            }),
            Err(EtcdError::PermissionNotGiven),
        ),
        (
            grant("app", permission(Type::Read, "", "")),
            Err(EtcdError::InvalidAuthMgmt),
        ),
        (
            grant("app", permission(Type::Read, "b", "a")),
            Err(EtcdError::InvalidAuthMgmt),
        ),
        (grant("ops", read()), Err(EtcdError::RoleNotFound)),
        (grant("app", read()), Ok(())),
        (
            revoke("app", "k", "l"),
            Err(EtcdError::PermissionNotGranted),
        ),
        (revoke("app", "k", ""), Ok(())),
        (delete_role("app"), Ok(())),
        (delete_role("app"), Err(EtcdError::RoleNotFound)),
    ];

    for (wanted, expected) in steps {
        let before = store.view().auth().revision();
        let description = format!("{wanted:?}");
        let is_enabling = matches!(wanted, Change::Enable(_));
        assert_eq!(change(&store, wanted), expected, "{description}");

        let has_changed =
            expected.is_ok() && !is_enabling && !description.starts_with("UserGrantRole");
        assert!(
            store.view().auth().revision() > before || !has_changed,
            "{description}"
        );
    }

    assert_eq!(
        store.view().revision().get(),
        1,
        "users and roles create no revision of keys"
    );
}

#[test]
fn granting_a_range_again_replaces_its_access() {
    let store = store_on(&Disk::new());
    change(&store, grant("app", permission(Type::Read, "a", "c"))).unwrap();
    change(&store, grant("app", permission(Type::Write, "a", "c"))).unwrap();
    assert_eq!(
        store.view().auth().permissions_of_role("app"),
        Some(vec![permission(Type::Write, "a", "c")])
    );
    assert_eq!(may_read(&store, "b"), Err(EtcdError::PermissionDenied));
}

#[test]
fn deleting_a_role_takes_it_from_its_users() {
    let store = store_on(&Disk::new());
    change(&store, grant("app", permission(Type::Read, "a", ""))).unwrap();
    assert_eq!(may_read(&store, "a"), Ok(()));
    change(
        &store,
        Change::RoleDelete(AuthRoleDeleteRequest {
            role: "app".to_owned(),
        }),
    )
    .unwrap();
    assert_eq!(may_read(&store, "a"), Err(EtcdError::PermissionDenied));
    assert!(
        store
            .view()
            .auth()
            .user("alice")
            .unwrap()
            .roles()
            .is_empty()
    );
}

/// The entries are in one group, so the permission is there when they are proposed and when the group begins.
#[test]
fn writes_are_checked_against_the_permissions_at_their_position_in_the_log() {
    let store = store_on(&Disk::new());
    change(&store, grant("app", permission(Type::Write, "k", ""))).unwrap();

    let put = |user: &str, by_member| LogEntry {
        user: user.to_owned(),
        by_member,
        op: Some(Op::Put(PutRequest {
            key: "k".into(),
            ..Default::default()
        })),
        ..LogEntry::default()
    };
    let revoke = AuthChange {
        change: Some(revoke("app", "k", "")),
    };
    let revoke = LogEntry {
        user: "root".to_owned(),
        op: Some(Op::Auth(revoke)),
        ..LogEntry::default()
    };

    let entries = [
        put("alice", false),
        revoke,
        put("alice", false),
        put("", false),
        put("", true),
        put("root", false),
    ];
    let last = LogPosition {
        term: 1,
        index: store.view().applied().index + entries.len() as u64,
    };
    let outcomes = store.apply(&entries, last).unwrap();

    let refusals: Vec<_> = outcomes.into_iter().map(Result::err).collect();
    assert_eq!(
        refusals,
        [
            None,
            None,
            Some(EtcdError::PermissionDenied),
            Some(EtcdError::UserEmpty),
            None,
            None
        ]
    );
}

#[test]
fn users_and_roles_survive_restarts_and_snapshots() {
    let disk = Disk::new();
    let store = store_on(&disk);
    let no_password = Some(UserAddOptions { no_password: true });
    let by_certificate = AuthUserAddRequest {
        name: "bob".to_owned(),
        options: no_password,
        ..Default::default()
    };
    change(&store, Change::UserAdd(by_certificate)).unwrap();
    change(&store, grant("app", permission(Type::Readwrite, "a", "c"))).unwrap();
    let snapshot = read_all(store.snapshot("test").unwrap());
    let revision = store.view().auth().revision();
    drop(store);

    for store in [open(&disk), restored(&snapshot)] {
        let view = store.view();
        assert!(view.auth().is_enabled());
        assert_eq!(view.auth().revision(), revision);
        assert_eq!(view.auth().user_names(), ["alice", "bob", "root"]);
        assert_eq!(
            view.auth().user("alice").unwrap().password_hash(),
            Some(&b"a hash"[..])
        );
        assert_eq!(view.auth().user("bob").unwrap().password_hash(), None);
        assert_eq!(
            (may_read(&store, "b"), may_read(&store, "c")),
            (Ok(()), Err(EtcdError::PermissionDenied))
        );
    }
}

#[test]
fn tokens_end_with_their_credentials_and_not_with_other_changes() {
    let store = store_on(&Disk::new());
    let is_current = |issued_at| {
        let identity = UserIdentity {
            name: "alice".into(),
            issued_at: Some(issued_at),
            expires_unix_ms: None,
        };
        store.view().auth().identify(&identity).is_ok()
    };
    let login = |auth_revision| {
        let login = Login {
            user: "alice".to_owned(),
            auth_revision,
            token: "t".to_owned(),
        };
        change(&store, Change::Login(login))
    };

    let issued_at = store.view().auth().revision();
    change(&store, add_user("bob")).unwrap();
    change(&store, grant("app", permission(Type::Read, "a", ""))).unwrap();
    assert!(is_current(issued_at));
    assert_eq!(login(issued_at), Ok(()));

    let new_password = AuthUserChangePasswordRequest {
        name: "alice".to_owned(),
        hashed_password: "another hash".to_owned(),
        ..Default::default()
    };
    change(&store, Change::UserChangePassword(new_password)).unwrap();
    assert!(!is_current(issued_at));
    assert_eq!(login(issued_at), Err(EtcdError::AuthOldRevision));

    let issued_at = store.view().auth().revision();
    assert!(is_current(issued_at));
    change(&store, Change::Disable(AuthDisableRequest {})).unwrap();
    assert_eq!(login(issued_at), Err(EtcdError::AuthNotEnabled));
    change(&store, enable()).unwrap();
    assert!(!is_current(issued_at) && is_current(store.view().auth().revision()));
}

/// Changes the password of `alice`, and returns the caller of a stream that she had opened before.
fn change_password(store: &StateStore, end_streams: bool) -> Caller {
    let caller = Caller::Admitted {
        name: "alice".into(),
        auth_revision: store.view().auth().revision(),
    };
    let request = AuthUserChangePasswordRequest {
        name: "alice".to_owned(),
        hashed_password: "another hash".to_owned(),
        end_streams,
        ..Default::default()
    };
    change(store, Change::UserChangePassword(request)).unwrap();
    caller
}

/// Older members ignore `end_streams`, and must not seem to have other data.
#[test]
fn ending_streams_gives_the_same_checksum_as_keeping_them() {
    let [kept, ended] = [false, true].map(|end_streams| {
        let store = store_on(&Disk::new());
        let before = store.view().checksum();
        change_password(&store, end_streams);
        change(&store, grant_role("alice", "root")).unwrap();

        assert_ne!(store.view().checksum(), before);
        store.view().checksum()
    });
    assert_eq!(kept, ended);
}

#[test]
fn a_store_remembers_which_streams_were_ended() {
    let disk = Disk::new();
    let store = store_on(&disk);
    let ended = change_password(&store, true);
    let kept = change_password(&store, false);

    let received = restored(&snapshot(&store));
    drop(store);
    for store in [open(&disk), received] {
        let check = |stream| store.view().authorize(stream, &AccessRequest::Any);
        assert_eq!(check(&ended), Err(EtcdError::InvalidAuthToken));
        assert_eq!(check(&kept), Ok(()));
    }
}

#[test]
fn the_keys_of_a_lease_are_checked_once_for_each_permission() {
    let store = store_on(&Disk::new());
    for (start, end) in [("a", "b"), ("c", "d")] {
        change(&store, grant("app", permission(Type::Write, start, end))).unwrap();
    }

    store
        .execute(Op::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 60 }))
        .unwrap();
    let attached = |key: String| PutRequest {
        key: key.into(),
        lease: 1,
        ..Default::default()
    };
    for n in 0..500 {
        store.execute(Op::Put(attached(format!("a{n}")))).unwrap();
        store.execute(Op::Put(attached(format!("c{n}")))).unwrap();
    }

    let put = |n| RequestOp {
        request: Some(request_op::Request::RequestPut(attached(format!("a{n}")))),
    };
    let txn = TxnRequest {
        success: (0..100).map(put).collect(),
        ..Default::default()
    };
    let check = || {
        store
            .view()
            .authorize(&Caller::named("alice"), &AccessRequest::Txn(&txn))
    };

    let (allowed, done) = work::measure(check);
    assert!(
        allowed.is_ok() && done < 200 * work::KEY,
        "{allowed:?} after {done} units"
    );

    store.execute(Op::Put(attached("b".to_owned()))).unwrap();
    assert_eq!(check(), Err(EtcdError::PermissionDenied));
}
