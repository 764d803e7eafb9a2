//! Generates requests to the Auth service, and chooses the user of every request.

use rand::RngExt;
use stentor_proto::authpb::{Permission, UserAddOptions};
use stentor_proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest, AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthUserDeleteRequest, AuthUserGetRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest,
    AuthenticateRequest,
};

use super::Generator;
use crate::differential::accounts::ROOT;
use crate::differential::auth::AuthRequest;
use crate::differential::credentials::{Credentials, Header};
use crate::differential::manage::ManagementCall;
use crate::differential::request::Request;
use crate::differential::side::STREAMS;

const USERS: [&str; 6] = ["ann", "ben", "cat", "dan", "eve", "ann"];
const ROLES: [&str; 5] = ["reader", "writer", "owner", "guest", "all"];
const PASSWORDS: [&str; 3] = ["one", "two", "three"];
/// Tokens without and with the form of etcd's simple tokens.
const FORGED: [&str; 4] = ["", "forged", "forgedforgedforg.1", "a.b.c"];

impl Generator {
    /// Returns the next request of a run with authentication, and its credentials.
    pub(crate) fn request_by_user(&mut self) -> (Credentials, Request) {
        let accounts = &self.world.accounts;
        if !accounts.enabled && self.chance(40) {
            return (Credentials::Missing, Request::Auth(self.towards_enabled()));
        }

        // Requests of the test itself need an administrator at any time.
        if self.world.accounts.enabled && self.world.accounts.login(ROOT).is_none() {
            return (Credentials::Missing, self.login_of(ROOT));
        }
        if self.world.accounts.enabled
            && let Some(user) = self.world.accounts.logged_out()
            && self.chance(50)
        {
            return (Credentials::Missing, self.login_of(&user));
        }

        // These leases must be revoked before they expire.
        if !self.world.short.is_empty() {
            return (self.world.accounts.administrator(), self.request());
        }

        match self.rng.random_range(0..100) {
            0..20 => self.auth_call(),
            20..23 => self.manage(),
            23..27 => (self.anyone(), self.reopen()),
            _ => self.store_call(),
        }
    }

    /// Returns a request to the Auth service, mostly by an administrator.
    fn auth_call(&mut self) -> (Credentials, Request) {
        let by = if self.chance(75) {
            self.world.accounts.administrator()
        } else {
            self.anyone()
        };

        let user = self.world.accounts.user(by).map(str::to_owned);
        let request = match user {
            Some(user) if self.chance(20) => self.about(user),
            _ => self.auth(),
        };
        (by, Request::Auth(request))
    }

    /// Returns a request about keys, leases or watches, mostly by a random user.
    fn store_call(&mut self) -> (Credentials, Request) {
        let request = self.request();

        let by_administrator = matches!(request, Request::Expire(_)) || self.chance(15);
        let by = if by_administrator {
            self.world.accounts.administrator()
        } else {
            self.anyone()
        };
        (by, request)
    }

    /// Returns a login of an administrator with the right password.
    pub(crate) fn administrator_login(&mut self) -> Request {
        self.login_of(ROOT)
    }

    /// Returns the next step towards enabled authentication, or a refused attempt.
    fn towards_enabled(&mut self) -> AuthRequest {
        let accounts = &self.world.accounts;
        let exists = accounts.password(ROOT).is_some();
        let is_administrator = accounts.is_administrator(ROOT);

        if exists && self.chance(25) {
            AuthRequest::UserDelete(AuthUserDeleteRequest { name: ROOT.into() })
        } else if self.chance(20) {
            AuthRequest::Authenticate(self.login())
        } else if exists && is_administrator || self.chance(50) {
            AuthRequest::Enable
        } else if exists {
            AuthRequest::UserGrantRole(AuthUserGrantRoleRequest {
                user: ROOT.into(),
                role: ROOT.into(),
            })
        } else {
            let name = ROOT.into();
            let password = PASSWORDS[0].into();
            AuthRequest::UserAdd(AuthUserAddRequest {
                name,
                password,
                ..AuthUserAddRequest::default()
            })
        }
    }

    fn auth(&mut self) -> AuthRequest {
        match self.rng.random_range(0..100) {
            0..2 => AuthRequest::Enable,
            2..4 => AuthRequest::Disable,
            4..6 => AuthRequest::Status,
            6..18 => AuthRequest::Authenticate(self.login()),
            18..28 => AuthRequest::UserAdd(self.new_user()),
            28..31 => AuthRequest::UserGet(AuthUserGetRequest { name: self.user() }),
            31..34 => AuthRequest::UserList,
            34..37 => AuthRequest::UserDelete(AuthUserDeleteRequest { name: self.user() }),
            37..40 => AuthRequest::UserChangePassword(self.new_password()),
            40..54 => AuthRequest::UserGrantRole(AuthUserGrantRoleRequest {
                user: self.user(),
                role: self.role(),
            }),
            54..60 => AuthRequest::UserRevokeRole(self.revoked_role()),
            60..67 => AuthRequest::RoleAdd(AuthRoleAddRequest {
                name: self.new_role(),
            }),
            67..71 => AuthRequest::RoleGet(AuthRoleGetRequest { role: self.role() }),
            71..73 => AuthRequest::RoleList,
            73..75 => AuthRequest::RoleDelete(AuthRoleDeleteRequest { role: self.role() }),
            75..94 => AuthRequest::RoleGrantPermission(self.granted_permission()),
            _ => AuthRequest::RoleRevokePermission(self.revoked_permission()),
        }
    }

    /// Returns a request that every user may send about itself.
    fn about(&mut self, name: String) -> AuthRequest {
        let roles = self.world.accounts.roles_of(&name);
        if roles.is_empty() || self.chance(40) {
            AuthRequest::UserGet(AuthUserGetRequest { name })
        } else {
            AuthRequest::RoleGet(AuthRoleGetRequest {
                role: self.one_of(roles),
            })
        }
    }

    fn new_user(&mut self) -> AuthUserAddRequest {
        let name = if self.chance(4) {
            String::new()
        } else {
            self.pick(&USERS, "ann").to_owned()
        };
        let options = self
            .chance(10)
            .then_some(UserAddOptions { no_password: true });
        let password = if options.is_some() {
            String::new()
        } else {
            self.password()
        };

        AuthUserAddRequest {
            name,
            password,
            options,
            ..AuthUserAddRequest::default()
        }
    }

    /// Returns the name of a user, mostly of an existing one.
    fn user(&mut self) -> String {
        match self.rng.random_range(0..100) {
            0..90 => {
                let users = self.world.accounts.users();
                self.one_of(users)
            }
            90..93 => String::new(),
            _ => self.pick(&USERS, "ann").to_owned(),
        }
    }

    /// Returns the name of a role, mostly of an existing one.
    fn role(&mut self) -> String {
        match self.rng.random_range(0..100) {
            0..90 => {
                // A user with the role of administrators would have no limits.
                let roles = self
                    .world
                    .accounts
                    .roles()
                    .into_iter()
                    .filter(|role| role != ROOT)
                    .collect();
                self.one_of(roles)
            }
            90..92 => String::new(),
            92..94 => ROOT.to_owned(),
            _ => self.pick(&ROLES, "all").to_owned(),
        }
    }

    fn new_role(&mut self) -> String {
        match self.rng.random_range(0..100) {
            0..4 => String::new(),
            4..7 => ROOT.to_owned(),
            _ => self.pick(&ROLES, "all").to_owned(),
        }
    }

    fn one_of(&mut self, names: Vec<String>) -> String {
        let at = self.rng.random_range(0..names.len().max(1));
        names.into_iter().nth(at).unwrap_or_default()
    }

    fn new_password(&mut self) -> AuthUserChangePasswordRequest {
        let name = self.user();
        let mut password = self.password();
        // See the known difference `password-for-user-without`.
        if self.world.accounts.lacks_password(&name) {
            password.clear();
        }

        AuthUserChangePasswordRequest {
            name,
            password,
            ..Default::default()
        }
    }

    fn password(&mut self) -> String {
        self.pick(&PASSWORDS, "one").to_owned()
    }

    fn permission(&mut self) -> Permission {
        let (key, range_end) = if self.chance(30) {
            (b"\0"[..].into(), b"\0"[..].into())
        } else {
            self.interval()
        };
        Permission {
            perm_type: self.pick(&[0, 1, 2, 2], 2),
            key,
            range_end,
        }
    }

    fn revoked_role(&mut self) -> AuthUserRevokeRoleRequest {
        let name = self.user();
        let roles = self.world.accounts.roles_of(&name);
        let role = if self.chance(70) {
            self.one_of(roles)
        } else {
            self.role()
        };
        AuthUserRevokeRoleRequest { name, role }
    }

    fn granted_permission(&mut self) -> AuthRoleGrantPermissionRequest {
        let name = self.role();
        let mut perm = if self.chance(3) {
            None
        } else {
            Some(self.permission())
        };

        // Two permissions that start at the same key would lead to the known difference `permission-twice`.
        let existing = self.world.accounts.permissions(&name);
        if let Some(perm) = &mut perm
            && let Some(same_key) = existing.iter().find(|existing| existing.key == perm.key)
        {
            perm.range_end = same_key.range_end.clone();
        }

        AuthRoleGrantPermissionRequest { name, perm }
    }

    fn revoked_permission(&mut self) -> AuthRoleRevokePermissionRequest {
        let role = self.role();
        let permissions = self.world.accounts.permissions(&role).to_vec();
        let at = self.rng.random_range(0..permissions.len().max(1));
        let Permission { key, range_end, .. } = match permissions.into_iter().nth(at) {
            Some(permission) if self.chance(80) => permission,
            _ => self.permission(),
        };
        AuthRoleRevokePermissionRequest {
            role,
            key,
            range_end,
        }
    }

    /// Returns a login. Few have a wrong password, since servers may slow those down.
    fn login(&mut self) -> AuthenticateRequest {
        let name = self.user();
        let right = self.world.accounts.password(&name).map(str::to_owned);
        let password = if self.chance(90) { right } else { None };
        AuthenticateRequest {
            name,
            password: password.unwrap_or_else(|| "wrong".to_owned()),
        }
    }

    fn login_of(&mut self, user: &str) -> Request {
        let password = self
            .world
            .accounts
            .password(user)
            .unwrap_or_default()
            .to_owned();
        Request::Auth(AuthRequest::Authenticate(AuthenticateRequest {
            name: user.to_owned(),
            password,
        }))
    }

    /// Returns credentials of a random user, or invalid ones.
    fn anyone(&mut self) -> Credentials {
        let header = self.pick(
            &[
                Header::Token,
                Header::Token,
                Header::Authorization,
                Header::Bearer,
            ],
            Header::Token,
        );

        match self.rng.random_range(0..100) {
            0..92 => {
                let logins = self.world.accounts.logged_in();
                if logins.is_empty() {
                    return Credentials::Missing;
                }
                Credentials::Login(self.pick(&logins, 0), header)
            }
            92..95 => match self.world.accounts.logins() {
                0 => Credentials::Missing,
                logins => Credentials::Login(self.rng.random_range(0..logins), header),
            },
            95..98 => Credentials::Missing,
            _ => Credentials::Forged(self.pick(&FORGED, "forged")),
        }
    }

    /// Replaces a stream, preferably one with an invalid token.
    fn reopen(&mut self) -> Request {
        let void =
            (0..STREAMS).find(|stream| self.world.accounts.user(self.opened_by(*stream)).is_none());
        match void {
            Some(stream) if self.chance(70) => Request::Reopen(stream),
            _ => Request::Reopen(self.stream()),
        }
    }

    fn manage(&mut self) -> (Credentials, Request) {
        let by = self.anyone();
        let accounts = &self.world.accounts;
        let is_refused = accounts.enabled
            && !accounts
                .user(by)
                .is_some_and(|user| accounts.is_administrator(user));
        let call = if is_refused && self.chance(60) {
            self.pick(ManagementCall::TO_REFUSE, ManagementCall::MoveLeader)
        } else {
            self.pick(ManagementCall::HARMLESS, ManagementCall::Status)
        };
        (by, Request::Manage(call))
    }
}
