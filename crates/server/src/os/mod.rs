//! What the server needs from the operating system: file operations that survive a crash, private permissions for
//! data, and a budget of file descriptors.

#[cfg_attr(not(feature = "binary"), allow(dead_code))]
pub(crate) mod fd_limit;
#[cfg_attr(not(feature = "rocksdb"), allow(dead_code))]
pub(crate) mod files;
#[cfg_attr(not(feature = "binary"), allow(dead_code))]
pub(crate) mod permissions;
