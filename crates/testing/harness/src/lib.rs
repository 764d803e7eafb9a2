//! What Stentor's tests share.

pub mod settings;
mod skip;

pub use skip::skip;
