//! The cluster version, which says what the log and the store may contain. See docs/design/integrity.md.
//!
//! To add a kind of entry or record, raise [`SUPPORTED`], and give the kind that version in
//! [`log_entry::introduced_in`](stentor_proto::log_entry::introduced_in) or in this module's `introduced_in`.
//! Until the cluster version has risen, a new program must write the same records as the old one, or their running
//! checksums would differ. xtask/release/tests/upgrade/next.patch is a complete example.

use stentor_mvcc::Error;
use stentor_mvcc::engine::{Engine, Family};

use crate::tables::ApplyGroup;
use crate::{
    alarm, auth, clock, epochs, freeze, identity, journal, lease, lineage, member, origin,
    predecessor, relayed,
};

/// The highest cluster version that this program supports.
pub const SUPPORTED: u32 = 2;

/// Version of a new cluster, until all members have said which one they support.
pub(crate) const FIRST: u32 = 1;
const _: () = assert!(FIRST <= SUPPORTED);

/// Key of the record, which is missing at the first version. Its value has four bytes, big endian.
pub(crate) const KEY: &[u8] = b"version";

/// Key prefixes of the tables that exist since the first version.
const FIRST_TABLES: [&[u8]; 6] = [
    lease::PREFIX,
    alarm::PREFIX,
    member::PREFIX,
    member::REMOVED_PREFIX,
    auth::USER_PREFIX,
    auth::ROLE_PREFIX,
];

/// Returns the cluster version that the record with this key needs, or `None` if this program doesn't know its kind.
pub(crate) fn introduced_in(key: &[u8]) -> Option<u32> {
    match key {
        KEY
        | clock::KEY
        | identity::KEY
        | journal::KEY
        | lineage::KEY
        | lineage::FORK_KEY
        | freeze::KEY
        | origin::KEY
        | predecessor::KEY
        | relayed::KEY
        | auth::STATE_KEY => Some(1),
        epochs::KEY => Some(epochs::EPOCHS_VERSION),
        _ if FIRST_TABLES.iter().any(|prefix| key.starts_with(prefix)) => Some(1),
        _ => None,
    }
}

/// Returns the cluster version of the store in an engine.
///
/// # Errors
/// Fails if the storage engine fails, or if the record can't be read.
pub fn of(engine: &dyn Engine) -> Result<u32, Error> {
    match engine.get(Family::Meta, KEY)? {
        Some(stored) => decode(&stored),
        None => Ok(FIRST),
    }
}

/// Decodes the value of the record.
pub(crate) fn decode(stored: &[u8]) -> Result<u32, Error> {
    let bytes = stored
        .try_into()
        .map_err(|_| Error::inconsistent("the record of the cluster version"))?;
    Ok(u32::from_be_bytes(bytes))
}

/// Checks that a program which supports the version `supported` may use data of `version`.
///
/// # Errors
/// Returns [`Error::TooNew`] otherwise.
pub fn check(version: u32, supported: u32) -> Result<(), Error> {
    if version <= supported {
        return Ok(());
    }
    Err(Error::TooNew {
        detail: format!("the cluster has version {version}, and this program supports {supported}"),
    })
}

/// Refuses a store with a record of an unknown kind. Ignoring one could, for example, serve keys without a check that
/// protects them.
pub(crate) fn refuse_unknown_records(engine: &dyn Engine) -> Result<(), Error> {
    for record in engine.scan(Family::Meta, &[], None)? {
        let (key, _) = record?;
        if !stentor_mvcc::is_own_record(&key) && introduced_in(&key).is_none() {
            return Err(Error::TooNew {
                detail: format!("the record {} is of an unknown kind", key.escape_ascii()),
            });
        }
    }
    Ok(())
}

/// Raises the cluster version to the highest one that all members support, including learners. It never falls.
pub(crate) fn raise(group: &mut ApplyGroup<'_>) {
    let common = group.extension.members.common_version();
    if common > group.extension.version {
        group.extension.version = common;
        group.put_record(KEY, common.to_be_bytes().to_vec());
    }
}
