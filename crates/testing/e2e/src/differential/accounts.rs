//! The users, roles and logins of a run, as they follow from the responses. They select requests with interesting
//! responses, and tell which watchers have lost their permission.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use stentor_proto::authpb::Permission;
use stentor_proto::authpb::permission::Type;

use super::auth::AuthRequest;
use super::credentials::{Credentials, Header};

/// Name of the administrator, and of the role with all permissions.
pub(crate) const ROOT: &str = "root";

/// Users, roles and logins.
#[derive(Default)]
pub(crate) struct Accounts {
    /// True while authentication is enabled.
    pub(crate) enabled: bool,
    users: BTreeMap<String, KnownUser>,
    roles: BTreeMap<String, Vec<Permission>>,
    logins: Vec<KnownLogin>,
}

#[derive(Default)]
struct KnownUser {
    /// `None` if the user can't log in.
    password: Option<String>,
    roles: BTreeSet<String>,
}

struct KnownLogin {
    user: String,
    /// True while the token is accepted for new calls and watchers.
    is_valid: bool,
    /// True from a successful login until its user is deleted. Its watchers can continue for that long.
    has_user: bool,
}

impl Accounts {
    /// Updates the state after a response.
    pub(crate) fn learn(&mut self, request: &AuthRequest, succeeded: bool) {
        if let AuthRequest::Authenticate(login) = request {
            self.logins.push(KnownLogin {
                user: login.name.clone(),
                is_valid: succeeded,
                has_user: succeeded,
            });
        }
        if !succeeded {
            return;
        }

        match request.clone() {
            AuthRequest::Enable => self.enabled = true,
            AuthRequest::Disable => {
                self.enabled = false;
                self.end_logins(|_| true);
            }
            AuthRequest::UserAdd(user) => {
                let has_password = !user.options.is_some_and(|options| options.no_password);
                let password = has_password.then_some(user.password);
                let roles = BTreeSet::new();
                self.users.insert(user.name, KnownUser { password, roles });
            }
            AuthRequest::UserDelete(user) => {
                self.users.remove(&user.name);
                for login in &mut self.logins {
                    login.has_user &= login.user != user.name;
                }
                self.end_logins(|name| name == user.name);
            }
            AuthRequest::UserChangePassword(user) => {
                if let Some(known) = self.users.get_mut(&user.name)
                    && let Some(password) = &mut known.password
                {
                    *password = user.password;
                }
                self.end_logins(|name| name == user.name);
            }
            AuthRequest::UserGrantRole(grant) => {
                let user = self.users.entry(grant.user).or_default();
                user.roles.insert(grant.role);
            }
            AuthRequest::UserRevokeRole(revoke) => {
                let user = self.users.entry(revoke.name).or_default();
                user.roles.remove(&revoke.role);
            }
            AuthRequest::RoleAdd(role) => {
                self.roles.insert(role.name, Vec::new());
            }
            AuthRequest::RoleDelete(role) => {
                self.roles.remove(&role.role);
                for user in self.users.values_mut() {
                    user.roles.remove(&role.role);
                }
            }
            AuthRequest::RoleGrantPermission(grant) => {
                let Some(new) = grant.perm else { return };
                let permissions = self.roles.entry(grant.name).or_default();
                permissions.retain(|old| old.key != new.key || old.range_end != new.range_end);
                permissions.push(new);
            }
            AuthRequest::RoleRevokePermission(revoke) => {
                let permissions = self.roles.entry(revoke.role).or_default();
                permissions
                    .retain(|old| old.key != revoke.key || old.range_end != revoke.range_end);
            }
            _ => {}
        }
    }

    fn end_logins(&mut self, of: impl Fn(&str) -> bool) {
        for login in &mut self.logins {
            if of(&login.user) {
                login.is_valid = false;
            }
        }
    }

    /// Returns whether there are users.
    pub(crate) fn has_users(&self) -> bool {
        !self.users.is_empty()
    }

    /// Returns the names of the users.
    pub(crate) fn users(&self) -> Vec<String> {
        self.users.keys().cloned().collect()
    }

    /// Returns the names of the roles.
    pub(crate) fn roles(&self) -> Vec<String> {
        self.roles.keys().cloned().collect()
    }

    /// Returns the permissions of a role.
    pub(crate) fn permissions(&self, role: &str) -> &[Permission] {
        self.roles.get(role).map_or(&[], Vec::as_slice)
    }

    /// Returns the names of a user's roles.
    pub(crate) fn roles_of(&self, user: &str) -> Vec<String> {
        self.users
            .get(user)
            .map(|user| user.roles.iter().cloned().collect())
            .unwrap_or_default()
    }

    /// Returns a user's password, unless the user doesn't exist or has none.
    pub(crate) fn password(&self, user: &str) -> Option<&str> {
        self.users.get(user)?.password.as_deref()
    }

    /// Returns whether a user exists, and was created without a password.
    pub(crate) fn lacks_password(&self, user: &str) -> bool {
        self.users
            .get(user)
            .is_some_and(|user| user.password.is_none())
    }

    /// Returns the number of logins so far.
    pub(crate) fn logins(&self) -> usize {
        self.logins.len()
    }

    /// Returns the newest valid login of a user.
    pub(crate) fn login(&self, user: &str) -> Option<usize> {
        self.logins
            .iter()
            .rposition(|login| login.is_valid && login.user == user)
    }

    /// Returns a user that could log in, but has no valid login.
    pub(crate) fn logged_out(&self) -> Option<String> {
        self.users
            .iter()
            .find(|(name, user)| user.password.is_some() && self.login(name).is_none())
            .map(|(name, _)| name.clone())
    }

    /// Returns credentials for everything, if authentication needs any.
    pub(crate) fn administrator(&self) -> Credentials {
        let login = if self.enabled { self.login(ROOT) } else { None };
        login.map_or(Credentials::Missing, |number| {
            Credentials::Login(number, Header::Token)
        })
    }

    /// Returns the newest valid login of each user.
    pub(crate) fn logged_in(&self) -> Vec<usize> {
        self.users
            .keys()
            .filter_map(|user| self.login(user))
            .collect()
    }

    /// Returns the user of a valid login.
    pub(crate) fn user(&self, credentials: Credentials) -> Option<&str> {
        let Credentials::Login(number, _) = credentials else {
            return None;
        };
        self.logins
            .get(number)
            .filter(|login| login.is_valid)
            .map(|login| login.user.as_str())
    }

    /// Returns the user of a login, which may no longer be valid, unless that user was deleted since.
    pub(crate) fn owner(&self, credentials: Credentials) -> Option<&str> {
        let Credentials::Login(number, _) = credentials else {
            return None;
        };
        self.logins
            .get(number)
            .filter(|login| login.has_user)
            .map(|login| login.user.as_str())
    }

    /// Returns whether a user has all permissions.
    pub(crate) fn is_administrator(&self, user: &str) -> bool {
        self.users
            .get(user)
            .is_some_and(|user| user.roles.contains(ROOT))
    }

    /// Returns whether a user may read a whole range, which must not be empty.
    pub(crate) fn may_read(&self, user: &str, key: &Bytes, range_end: &Bytes) -> bool {
        if !self.enabled || self.is_administrator(user) {
            return true;
        }

        let (first, end) = bounds(key, range_end);
        let roles = self
            .users
            .get(user)
            .into_iter()
            .flat_map(|user| &user.roles);
        let permissions = roles.flat_map(|role| self.permissions(role));
        let readable = permissions.filter(|permission| permission.perm_type != Type::Write as i32);
        let mut readable: Vec<_> = readable
            .map(|permission| bounds(&permission.key, &permission.range_end))
            .collect();
        readable.sort_unstable();

        // Join permissions that overlap or touch.
        let mut covered = first;
        for (from, to) in readable {
            if from > covered {
                break;
            }
            match to {
                None => return true,
                Some(to) => covered = covered.max(to),
            }
        }
        end.is_some_and(|end| covered >= end)
    }
}

/// Returns the first key of a range and the key after its last one, or `None` if the range has no end.
fn bounds(key: &Bytes, range_end: &Bytes) -> (Bytes, Option<Bytes>) {
    let end = match &range_end[..] {
        b"" => Some([key, &b"\0"[..]].concat().into()),
        b"\0" => None,
        _ => Some(range_end.clone()),
    };
    (key.clone(), end)
}

#[cfg(test)]
mod tests {
    use stentor_proto::etcdserverpb::{
        AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
        AuthUserGrantRoleRequest,
    };

    use super::*;

    /// Returns whether permissions to read these ranges permit to read a range.
    fn covered(
        permissions: &[(&'static str, &'static str)],
        key: &'static str,
        end: &'static str,
    ) -> bool {
        let mut accounts = Accounts::default();
        let user = AuthUserAddRequest {
            name: "u".into(),
            ..Default::default()
        };
        let role = AuthRoleAddRequest { name: "u".into() };
        let grant = AuthUserGrantRoleRequest {
            user: "u".into(),
            role: "u".into(),
        };
        accounts.learn(&AuthRequest::Enable, true);
        accounts.learn(&AuthRequest::UserAdd(user), true);
        accounts.learn(&AuthRequest::RoleAdd(role), true);
        accounts.learn(&AuthRequest::UserGrantRole(grant), true);

        for (key, range_end) in permissions {
            let perm = Some(Permission {
                key: (*key).into(),
                range_end: (*range_end).into(),
                perm_type: 0,
            });
            let grant = AuthRoleGrantPermissionRequest {
                name: "u".into(),
                perm,
            };
            accounts.learn(&AuthRequest::RoleGrantPermission(grant), true);
        }

        accounts.may_read("u", &key.into(), &end.into())
    }

    #[test]
    fn permissions_that_touch_cover_a_range_together() {
        assert!(covered(&[("b", "c"), ("a", "b")], "a", "c"));
        assert!(!covered(&[("b", "c"), ("a", "az")], "a", "c"));
        assert!(covered(&[("a", ""), ("a\0", "c")], "a", "b"));
        assert!(!covered(&[("a", "c")], "a", "\0"));
        assert!(covered(&[("a", "c"), ("b", "\0")], "a", "\0"));
        assert!(covered(&[("a", "c")], "b", ""));
        assert!(!covered(&[("a", "c")], "c", ""));
    }
}
