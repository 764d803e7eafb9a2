//! History: the changes of a store in order, as they are stored, cached and delivered.

pub(crate) mod change;
pub(crate) mod record;
pub(crate) mod record_cache;
