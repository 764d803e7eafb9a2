//! `lock` and `elect`, which hold a lease for as long as they run.

mod descendants;
pub(super) mod elect;
mod lease_holder;
pub(super) mod lock;
mod supervisor;

pub(crate) use supervisor::{SUPERVISOR_ARGUMENT, run_supervisor};
