//! A call, from its request to the end of its response.

mod body;
pub(crate) mod interceptor;
pub(crate) mod local;
pub(crate) mod messages;
pub(crate) mod service;
pub(crate) mod status;
mod unsent;
