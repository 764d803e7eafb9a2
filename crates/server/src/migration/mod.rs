//! Moves a member from etcd to Stentor. docs/design/migration.md has the design.
//!
//! This module has the parts that the three steps share. The steps themselves are `program/migrate/prepare.rs`,
//! `program/migrate/finish.rs`, and `lifecycle/migration.rs` for the first start.

pub(crate) mod agreement;
mod error;
mod etcd_dir;
pub(crate) mod note;
pub(crate) mod settings;
mod staging;
mod start_check;
pub(crate) mod transfer;

pub(crate) use self::error::MigrationError;
pub(crate) use self::etcd_dir::EtcdDir;
pub(crate) use self::staging::Staging;
#[cfg(feature = "binary")]
pub(crate) use self::staging::{Copied, HistorySource};
pub(crate) use self::start_check::check_start;
