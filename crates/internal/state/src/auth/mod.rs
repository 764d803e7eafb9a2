//! Users, roles and permissions.
//!
//! They are part of the replicated state, so a request is always checked against the permissions at its position in the
//! log: a write when it is applied, and a read by the state that it reads from. Tokens are not part of the state. They
//! only identify a user, and no change of permissions makes them invalid.
//!
//! - [`Auth`] has the users and roles. `change.rs` changes them.
//! - `permissions.rs` combines the roles of a user into sets of keys.
//! - `size.rs` counts the space that they take.
//! - `access.rs` lists what a request accesses.

mod access;
mod caller;
mod change;
mod permissions;
mod size;

use std::fmt;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use prost::Message;
use rpds::{HashTrieMapSync, RedBlackTreeMapSync};
use stentor_mvcc::engine::Engine;
use stentor_mvcc::{Attachments, Error};
use stentor_proto::authpb::{self, Permission};
use stentor_proto::storagepb::{AuthRecord, UserRecord};
use stentor_proto::{EtcdError, KeyInterval};

use crate::tables::{load_record, load_rows};
pub use access::{AccessRequest, KeyAccess};
pub use caller::{Caller, UserIdentity};
pub(crate) use change::change;
use permissions::{Permissions, RoleKeys};

pub(crate) const STATE_KEY: &[u8] = b"auth/state";
pub(crate) const USER_PREFIX: &[u8] = b"auth/user/";
pub(crate) const ROLE_PREFIX: &[u8] = b"auth/role/";

/// The user that must exist before authentication can be enabled, and the role that has all permissions.
pub(crate) const ROOT: &str = "root";

/// Users, roles and the state of authentication. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Auth {
    is_enabled: bool,
    revision: u64,
    /// Revision at which authentication was last enabled.
    enabled_at: u64,
    /// Revision after which no password was changed.
    password_revision: u64,
    /// Looked up several times for each request, and rarely listed.
    users: HashTrieMapSync<String, Arc<User>>,
    roles: RedBlackTreeMapSync<String, Arc<Role>>,
    /// See [`Auth::counted_bytes`].
    counted_bytes: u64,
}

impl Default for Auth {
    fn default() -> Auth {
        // etcd's first revision is 1.
        Auth {
            is_enabled: false,
            revision: 1,
            enabled_at: 0,
            password_revision: 1,
            users: Default::default(),
            roles: Default::default(),
            counted_bytes: 0,
        }
    }
}

/// A user.
#[derive(Clone, Debug)]
pub struct User {
    /// The bcrypt hash. `None` if the user has no password, and can only be identified by a client certificate.
    password_hash: Option<PasswordHash>,
    /// Names of the roles, sorted.
    roles: Vec<String>,
    /// Revision at which the user was created.
    created_revision: u64,
    credentials_revision: u64,
    /// Revision of the last change of password that has ended the user's streams, or 0.
    streams_ended_revision: u64,
    /// Revision at which the permissions last changed, or streams were ended.
    access_revision: u64,
    /// The permissions of all roles together, computed when they are first needed. `None` with the role `root`.
    permissions: OnceLock<Option<Permissions>>,
}

/// A bcrypt hash, which doesn't appear in logs.
#[derive(Clone)]
struct PasswordHash(Bytes);

impl PasswordHash {
    fn of(hash: &str) -> PasswordHash {
        PasswordHash(Bytes::copy_from_slice(hash.as_bytes()))
    }
}

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordHash")
    }
}

/// A role: a named list of permissions, sorted by key.
#[derive(Clone, Debug, Default)]
pub(crate) struct Role {
    permissions: Vec<Permission>,
    /// The keys of these permissions, computed when they are first needed.
    keys: OnceLock<Arc<RoleKeys>>,
}

impl Role {
    fn keys(&self) -> Arc<RoleKeys> {
        let compute = || Arc::new(RoleKeys::of(&self.permissions));
        self.keys.get_or_init(compute).clone()
    }
}

impl User {
    fn has_role(&self, name: &str) -> bool {
        self.roles.iter().any(|role| role == name)
    }

    /// Returns whether a stream that was admitted at this auth revision belongs to this user, and may continue.
    fn keeps_streams_from(&self, auth_revision: u64) -> bool {
        self.created_revision.max(self.streams_ended_revision) <= auth_revision
    }

    /// Returns the bcrypt hash of the password. `None` if the user can't log in with a password.
    pub fn password_hash(&self) -> Option<&[u8]> {
        self.password_hash.as_ref().map(|hash| &hash.0[..])
    }

    /// Returns the names of the user's roles, sorted.
    pub fn roles(&self) -> &[String] {
        &self.roles
    }

    /// Returns the auth revision at which the user was created or its password was last changed. Tokens from before
    /// are invalid.
    pub fn credentials_revision(&self) -> u64 {
        self.credentials_revision
    }
}

impl Auth {
    /// Returns whether clients must authenticate.
    pub fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Returns the auth revision: a number that grows with each change of users and roles.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns an auth revision after which no password was changed. It is at least 1.
    pub fn password_revision(&self) -> u64 {
        self.password_revision
    }

    /// Returns a user.
    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name).map(|user| &**user)
    }

    /// Returns the names of all users, sorted.
    pub fn user_names(&self) -> Vec<String> {
        let mut names: Vec<String> = self.users.keys().cloned().collect();
        names.sort_unstable();
        names
    }

    /// Iterates over the names of all roles, sorted.
    pub fn role_names(&self) -> impl Iterator<Item = &String> {
        self.roles.keys()
    }

    /// Returns the permissions of a role. `root` has one for all keys.
    pub fn permissions_of_role(&self, name: &str) -> Option<Vec<Permission>> {
        let role = self.roles.get(name)?;
        if name == ROOT {
            let perm_type = authpb::permission::Type::Readwrite.into();
            return Some(vec![Permission {
                perm_type,
                key: Bytes::new(),
                range_end: Bytes::from_static(b"\0"),
            }]);
        }
        Some(role.permissions.clone())
    }

    /// Returns the user that an identity refers to.
    ///
    /// # Errors
    /// Returns `InvalidAuthToken` if the token is no longer valid, because the user was deleted or its password
    /// changed, or authentication was disabled since. Returns `PermissionDenied` for an unknown user without a token.
    pub fn identify(&self, identity: &UserIdentity) -> Result<&User, EtcdError> {
        let user = self.user(&identity.name);
        let Some(issued_at) = identity.issued_at else {
            return user.ok_or(EtcdError::PermissionDenied);
        };

        match user {
            Some(user) if issued_at >= user.credentials_revision.max(self.enabled_at) => Ok(user),
            _ => Err(EtcdError::InvalidAuthToken),
        }
    }

    /// Returns whether the caller may make a request. `attachments` are the keys of leases at the same place in the
    /// log.
    ///
    /// # Errors
    /// Returns `UserEmpty` or `InvalidAuthToken` if the caller has not authenticated, and `PermissionDenied` if
    /// permissions are missing.
    pub fn authorize(
        &self,
        caller: &Caller,
        request: &AccessRequest<'_>,
        attachments: &Attachments,
    ) -> Result<(), EtcdError> {
        if !self.is_enabled {
            return Ok(());
        }

        let user = match caller {
            Caller::Member => return Ok(()),
            Caller::Anonymous => return Err(EtcdError::UserEmpty),
            Caller::Unidentified(refusal) => return Err(*refusal),
            Caller::User(identity) => self.identify(identity)?,
            Caller::Admitted {
                name,
                auth_revision,
            } => match self.user(name) {
                Some(user) if user.keeps_streams_from(*auth_revision) => user,
                _ => return Err(EtcdError::InvalidAuthToken),
            },
        };

        let Some(permissions) = user.permissions.get_or_init(|| self.combine(user)) else {
            // The user has the role `root`.
            return Ok(());
        };

        match request {
            AccessRequest::Any => Ok(()),
            AccessRequest::Administration => Err(EtcdError::PermissionDenied),
            AccessRequest::ShowUser(shown) if caller.user() == Some(shown) => Ok(()),
            AccessRequest::ShowRole(shown) if user.has_role(shown) => Ok(()),
            AccessRequest::ShowUser(_) | AccessRequest::ShowRole(_) => {
                Err(EtcdError::PermissionDenied)
            }
            _ => access::AccessCheck::new(permissions, attachments).request(request),
        }
    }

    /// Returns a number that changes whenever the permissions of the caller do.
    pub fn access_revision(&self, caller: &Caller) -> u64 {
        if !self.is_enabled {
            return 0;
        }

        match caller {
            Caller::Member => 0,
            Caller::Anonymous | Caller::Unidentified(_) => self.enabled_at,
            Caller::User(UserIdentity { name, .. }) | Caller::Admitted { name, .. } => {
                match self.user(name) {
                    Some(user) => user.access_revision.max(self.enabled_at),
                    // A deleted user has no permissions left. A new user of the same name gets a
                    // higher revision than the old one had.
                    None => u64::MAX,
                }
            }
        }
    }

    /// Combines the permissions of a user's roles. Returns `None` if one of them is `root`, which may do anything.
    fn combine(&self, user: &User) -> Option<Permissions> {
        if user.has_role(ROOT) {
            return None;
        }

        let roles = user.roles.iter().filter_map(|role| self.roles.get(role));
        Some(Permissions::of(roles.map(|role| role.keys())))
    }

    /// Returns all records for a snapshot.
    pub(crate) fn records(&self) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        let users = self
            .users
            .iter()
            .map(|(name, user)| (user_key(name), user_record(name, user).encode_to_vec()));
        let roles = self
            .roles
            .iter()
            .map(|(name, role)| (role_key(name), role_record(name, role)));

        // A store without users needs no records.
        let state = (self.revision > 1).then(|| (STATE_KEY.to_vec(), self.state_record()));
        state.into_iter().chain(users).chain(roles)
    }

    fn without_users(record: AuthRecord) -> Auth {
        let AuthRecord {
            enabled,
            revision,
            enabled_at_revision,
        } = record;
        Auth {
            is_enabled: enabled,
            revision,
            enabled_at: enabled_at_revision,
            password_revision: revision.max(1),
            ..Auth::default()
        }
    }

    /// Adds a stored user. Returns `None` if the record is invalid.
    fn insert_user(&mut self, record: UserRecord) -> Option<()> {
        let user = record.user?;
        let name = String::from_utf8(user.name.into()).ok()?;

        let has_password = !user.options.is_some_and(|options| options.no_password);
        let loaded = User {
            password_hash: has_password.then_some(PasswordHash(user.password)),
            roles: user.roles,
            created_revision: record.created_revision,
            credentials_revision: record.credentials_revision,
            streams_ended_revision: record.streams_ended_revision,
            // The exact value doesn't matter: it is only used to detect changes while this process runs.
            access_revision: self.revision,
            permissions: OnceLock::new(),
        };
        self.counted_bytes += loaded.counted_bytes(&name);
        self.users.insert_mut(name, Arc::new(loaded));
        Some(())
    }

    /// Adds a stored role. Returns `None` if its name is invalid.
    fn insert_role(&mut self, role: authpb::Role) -> Option<()> {
        let name = String::from_utf8(role.name.into()).ok()?;
        let loaded = Role {
            permissions: role.key_permission,
            keys: OnceLock::new(),
        };
        self.counted_bytes += loaded.counted_bytes(&name);
        self.roles.insert_mut(name, Arc::new(loaded));
        Some(())
    }

    fn state_record(&self) -> Vec<u8> {
        AuthRecord {
            enabled: self.is_enabled,
            revision: self.revision,
            enabled_at_revision: self.enabled_at,
        }
        .encode_to_vec()
    }
}

fn user_key(name: &str) -> Vec<u8> {
    [USER_PREFIX, name.as_bytes()].concat()
}

fn role_key(name: &str) -> Vec<u8> {
    [ROLE_PREFIX, name.as_bytes()].concat()
}

fn user_record(name: &str, user: &User) -> UserRecord {
    let no_password = user.password_hash.is_none();
    let password = match &user.password_hash {
        Some(hash) => hash.0.clone(),
        None => Bytes::new(),
    };

    let record = authpb::User {
        name: Bytes::copy_from_slice(name.as_bytes()),
        password,
        roles: user.roles.clone(),
        options: Some(authpb::UserAddOptions { no_password }),
    };
    UserRecord {
        user: Some(record),
        credentials_revision: user.credentials_revision,
        created_revision: user.created_revision,
        streams_ended_revision: user.streams_ended_revision,
    }
}

fn role_record(name: &str, role: &Role) -> Vec<u8> {
    let name = Bytes::copy_from_slice(name.as_bytes());
    authpb::Role {
        name,
        key_permission: role.permissions.clone(),
    }
    .encode_to_vec()
}

pub(crate) fn load(engine: &dyn Engine) -> Result<Auth, Error> {
    let mut auth = load_record(engine, STATE_KEY)?
        .map(Auth::without_users)
        .unwrap_or_default();

    load_rows(engine, USER_PREFIX, "user", |_, value| {
        auth.insert_user(UserRecord::decode(value).ok()?)
    })?;
    load_rows(engine, ROLE_PREFIX, "role", |_, value| {
        auth.insert_role(authpb::Role::decode(value).ok()?)
    })?;
    Ok(auth)
}

/// Returns the keys that a permission applies to.
fn range_of(permission: &Permission) -> KeyInterval {
    KeyInterval::from_wire(permission.key.clone(), permission.range_end.clone())
}

/// Returns whether a permission can be granted. As in etcd, an empty key doesn't stand for the first of all keys.
pub(crate) fn has_valid_range(permission: &Permission) -> bool {
    !permission.key.is_empty() && !range_of(permission).is_empty()
}
