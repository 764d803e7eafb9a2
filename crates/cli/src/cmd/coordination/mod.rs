//! `lock` and `elect`, which hold a lease for as long as they run.

pub(super) mod elect;
mod lease_holder;
pub(super) mod lock;
