//! The binary `stentor`.

use std::process::ExitCode;

#[cfg(all(feature = "jemalloc", target_os = "linux"))]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Makes jemalloc return free pages after one second instead of ten, so that a burst of allocations is less likely to
/// exceed a container's memory limit. The environment variable `MALLOC_CONF` overrides this.
#[cfg(all(feature = "jemalloc", target_os = "linux"))]
#[allow(unsafe_code)]
// SAFETY: jemalloc declares this symbol as a weak pointer to a C string.
#[unsafe(export_name = "malloc_conf")]
#[used]
static ALLOCATOR_OPTIONS: &[u8; 20] = b"dirty_decay_ms:1000\0";

fn main() -> ExitCode {
    stentor_server::program::main()
}
