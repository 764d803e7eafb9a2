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

    /// Returns the caller of a log entry.
    pub(crate) fn of_entry(entry: &LogEntry) -> Caller {
        match &*entry.user {
            _ if entry.by_member => Caller::Member,
            "" => Caller::Anonymous,
            user => Caller::named(user),
        }
    }

    /// Returns the name of the user, if there is one.
    pub fn user(&self) -> Option<&str> {
        match self {
            Caller::User(identity) => Some(&identity.name),
            Caller::Member | Caller::Anonymous | Caller::Unidentified(_) => None,
        }
    }
}
