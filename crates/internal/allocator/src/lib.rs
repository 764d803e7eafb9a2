//! Makes jemalloc the allocator of the program that links this crate.
//!
//! Every allocation runs code that is compiled in the crate with this attribute. That can't be the server's, which
//! `cargo xtask serve` doesn't optimise.

#[cfg(target_os = "linux")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;
