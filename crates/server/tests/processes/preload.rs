//! Gives a server surroundings that a test can't create without privileges, by loading `preload.c` into it:
//!
//! - The first sector of a file with the sticky bit can't be read.
//! - Syncs wait while the disk is [frozen](freeze).
//! - A sync of RocksDB's manifest [fails](fail_manifest_sync).
//! - Locks follow the rules of NFS, as flock(2) describes them.
//! - Host names under `.test` resolve to 127.0.0.1.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use stentor_harness::process::Server;

/// False where the dynamic linker has no `LD_PRELOAD`.
pub(super) const WORKS: bool = cfg!(all(target_os = "linux", target_env = "gnu"));

/// Applies to the later starts of these servers, if it [works](WORKS).
pub(super) fn add_to(servers: &mut [Server]) {
    if WORKS {
        let library = servers[0].path("preload.so");
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/processes/preload.c");
        let built = Command::new("cc")
            .args(["-shared", "-fPIC", source, "-ldl", "-o"])
            .arg(&library)
            .status();
        assert!(built.unwrap().success());
        for server in servers {
            server.set_variable("LD_PRELOAD", library.to_str());
            server.set_variable("FROZEN_MARKER", server.path("frozen").to_str());
            server.set_variable("FAIL_SYNC_REQUEST", server.path("fail-sync").to_str());
            server.set_variable("FAIL_SYNC_REPORT", server.path("failed-sync").to_str());
        }
    }
}

/// Makes all syncs of a server wait.
pub(super) fn freeze(server: &Server) {
    fs::write(server.path("frozen"), "").unwrap();
}

/// Undoes [`freeze`].
pub(super) fn thaw(server: &Server) {
    fs::remove_file(server.path("frozen")).unwrap();
}

/// Makes RocksDB's next sync of a manifest fail with EIO.
pub(super) fn fail_manifest_sync(server: &Server) {
    fs::write(server.path("fail-sync"), "").unwrap();
}

/// Returns the number of bytes of the manifest that were synced before [`fail_manifest_sync`] took effect.
pub(super) fn synced_manifest_bytes(server: &Server) -> usize {
    let report = fs::read_to_string(server.path("failed-sync")).unwrap();
    report.parse().unwrap()
}

/// Makes reads of the first sector fail with EIO, also if the file is open already.
pub(super) fn make_unreadable(file: &Path) {
    fs::set_permissions(file, Permissions::from_mode(0o1600)).unwrap();
}

/// Undoes [`make_unreadable`].
pub(super) fn make_readable(file: &Path) {
    fs::set_permissions(file, Permissions::from_mode(0o600)).unwrap();
}
