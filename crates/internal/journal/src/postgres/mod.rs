//! Keeps Stentor's journal in PostgreSQL: [`Postgres`] implements [`crate::Database`].
//!
//! ```no_run
//! use std::sync::Arc;
//! use stentor_journal::Database;
//! use stentor_journal::postgres::{Postgres, PostgresSettings};
//!
//! let settings = PostgresSettings::parse("postgres://stentor@db1,db2/stentor", &|name| std::env::var_os(name))?;
//! let database: Arc<dyn Database> = Arc::new(Postgres::new(settings, "default"));
//! # Ok::<(), stentor_journal::postgres::SettingsError>(())
//! ```
//!
//! See docs/reference/postgresql.md for connection strings, privileges and tables.

mod connection;
mod connector;
mod database;
mod error;
mod login;
mod schema;
mod sessions;
mod settings;
mod socket;
mod statements;
mod tls;

pub use database::{ClusterInfo, Postgres};
pub use settings::{PostgresSettings, SettingsError};
