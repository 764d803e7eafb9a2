use stentor_proto::KeyInterval;
use stentor_proto::authpb::{self, permission::Type};

use crate::keyspace::Namespace;
use crate::{Error, KeyRange, Result};

/// Operations that a [`Permission`] allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Access {
    /// Reading and watching keys.
    Read,
    /// Writing and deleting keys. Reading them, even as the previous value of a write, needs
    /// [`ReadWrite`](Access::ReadWrite).
    Write,
    /// Both.
    ReadWrite,
}

/// Access to a range of keys. Roles consist of permissions; see [`Client::role_grant_permission`].
///
/// ```
/// use stentor_client::KeyRange;
/// use stentor_client::admin::{Access, Permission};
///
/// let permission = Permission::read_write(KeyRange::prefix("/billing/"));
/// assert_eq!(permission.access, Access::ReadWrite);
/// assert!(permission.range.contains("/billing/invoice/7"));
/// ```
///
/// [`Client::role_grant_permission`]: crate::Client::role_grant_permission
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Permission {
    /// Keys to which it applies.
    pub range: KeyRange,
    /// Allowed operations.
    pub access: Access,
}

impl Permission {
    /// Allows reading and watching keys.
    pub fn read(range: KeyRange) -> Permission {
        Permission {
            range,
            access: Access::Read,
        }
    }

    /// Allows writing and deleting keys, but not reading them.
    pub fn write(range: KeyRange) -> Permission {
        Permission {
            range,
            access: Access::Write,
        }
    }

    /// Allows reading, watching, writing and deleting keys.
    pub fn read_write(range: KeyRange) -> Permission {
        Permission {
            range,
            access: Access::ReadWrite,
        }
    }

    /// Converts a permission of a response. Returns `None` if it contains no key of the namespace.
    pub(super) fn from_wire(
        wire: authpb::Permission,
        namespace: &Namespace,
    ) -> Result<Option<Permission>> {
        let access = match Type::try_from(wire.perm_type) {
            Ok(Type::Read) => Access::Read,
            Ok(Type::Write) => Access::Write,
            Ok(Type::Readwrite) => Access::ReadWrite,
            Err(_) => return Err(Error::unexpected("a permission of an unknown type")),
        };

        let range = namespace.visible(&KeyInterval::from_wire(wire.key, wire.range_end));
        Ok(range.map(|range| Permission {
            range: KeyRange::from_interval(range),
            access,
        }))
    }
}

impl Access {
    /// Returns the permission of the protocol for a range of the store.
    pub(super) fn to_wire(self, range: &KeyInterval) -> authpb::Permission {
        let (key, range_end) = range.to_wire();
        let access = match self {
            Access::Read => Type::Read,
            Access::Write => Type::Write,
            Access::ReadWrite => Type::Readwrite,
        };

        authpb::Permission {
            perm_type: access.into(),
            key,
            range_end,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_back(permission: &authpb::Permission) -> Permission {
        Permission::from_wire(permission.clone(), &Namespace::default())
            .unwrap()
            .unwrap()
    }

    #[test]
    fn permissions_survive_the_protocol() {
        for access in [Access::Read, Access::Write, Access::ReadWrite] {
            for interval in [
                KeyInterval::key("a"),
                KeyInterval::prefix("a/"),
                KeyInterval::from_key("a"),
                KeyInterval::all(),
            ] {
                let permission = read_back(&access.to_wire(&interval));
                assert_eq!(
                    permission,
                    Permission {
                        range: KeyRange::from_interval(interval),
                        access
                    }
                );
            }
        }
    }

    #[test]
    fn the_permission_of_the_role_root_covers_all_keys() {
        let root = authpb::Permission {
            perm_type: 2,
            key: "".into(),
            range_end: "\0".into(),
        };
        assert_eq!(read_back(&root), Permission::read_write(KeyRange::all()));
    }

    #[test]
    fn unknown_access_is_an_error() {
        let unknown = authpb::Permission {
            perm_type: 3,
            ..authpb::Permission::default()
        };
        assert!(Permission::from_wire(unknown, &Namespace::default()).is_err());
    }
}
