//! Moves a member from etcd to Stentor. docs/design/migration.md has the design.
//!
//! This module has the parts that the steps share. The commands are in `program/migrate`, and the first start is in
//! `lifecycle/migration.rs`.

pub(crate) mod agreement;
mod error;
mod etcd_dir;
mod log_seal;
mod membership;
pub(crate) mod note;
mod seal;
pub(crate) mod settings;
mod staging;
mod start_check;
pub(crate) mod transfer;
mod v2;

pub(crate) use self::error::MigrationError;
pub(crate) use self::etcd_dir::EtcdDir;
pub(crate) use self::membership::StoredMembership;
pub(crate) use self::seal::SealState;
pub(crate) use self::staging::Staging;
#[cfg(feature = "binary")]
pub(crate) use self::staging::{Copied, HistorySource};
pub(crate) use self::start_check::check_start;
