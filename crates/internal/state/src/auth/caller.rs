use std::sync::Arc;

use stentor_proto::EtcdError;
use stentor_proto::storagepb::{LogEntry, Login};

/// The origin of a request, which determines its permissions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Caller {
    /// A member that acts by itself, for example because a lease has expired. Needs no permissions.
    Member,
    /// A client without a user name. Refused if authentication is enabled.
    #[default]
    Anonymous,
    /// A client with an invalid token. Refused with this error if authentication is enabled.
    Unidentified(EtcdError),
    /// A client that has identified itself as a user.
    User(UserIdentity),
    /// A client whose token was accepted when its watcher or waiting call began. It has its user's current permissions
    /// until the user is deleted or a change of password ends its streams, even if the token expires or becomes invalid.
    Admitted {
        /// Name of the user.
        name: Arc<str>,
        /// An auth revision at which the user existed. A user of this name that was created later is a different user.
        auth_revision: u64,
    },
}

/// A user, as named by a token, a certificate or a log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UserIdentity {
    /// Name of the user.
    pub name: Arc<str>,
    /// Auth revision at which the token was issued. `None` if the user is not identified by a token.
    pub issued_at: Option<u64>,
    /// Time at which a signed token expires, in milliseconds since 1970. The state has no clock, and ignores it.
    pub expires_unix_ms: Option<u64>,
}

impl From<&Login> for UserIdentity {
    fn from(login: &Login) -> UserIdentity {
        UserIdentity {
            name: login.user.as_str().into(),
            issued_at: Some(login.auth_revision),
            expires_unix_ms: None,
        }
    }
}

impl Caller {
    /// Creates the caller for a user that is not identified by a token.
    pub fn named(name: impl Into<Arc<str>>) -> Caller {
        Caller::User(UserIdentity {
            name: name.into(),
            issued_at: None,
            expires_unix_ms: None,
        })
    }

    /// Returns the caller to use for a watcher or waiting call once it has been authorized; see [`Caller::Admitted`].
    #[must_use]
    pub fn admitted(&self) -> Caller {
        match self {
            Caller::User(UserIdentity {
                name,
                issued_at: Some(issued_at),
                ..
            }) => Caller::Admitted {
                name: name.clone(),
                auth_revision: *issued_at,
            },
            without_token => without_token.clone(),
        }
    }

    /// Returns the caller of a log entry.
    pub(crate) fn of_entry(entry: &LogEntry) -> Caller {
        if entry.by_member {
            Caller::Member
        } else if entry.user.is_empty() {
            Caller::Anonymous
        } else {
            Caller::named(&*entry.user)
        }
    }

    /// Returns the name of the user, if there is one.
    pub fn user(&self) -> Option<&str> {
        match self {
            Caller::User(identity) => Some(&identity.name),
            Caller::Admitted { name, .. } => Some(name),
            Caller::Member | Caller::Anonymous | Caller::Unidentified(_) => None,
        }
    }
}
