//! A call, from its request to the end of its response.

mod ahead;
mod intake;
pub(crate) mod interceptor;
pub(crate) mod local;
pub(crate) mod messages;
pub(crate) mod request;
pub(crate) mod response;
pub(crate) mod service;
pub(crate) mod status;
mod unsent;
