//! Other users of the machine can't read the data.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use stentor_harness::process::{Server, ctl_command};
use stentor_harness::programs;

use super::resources::prepare_with_shell;
use super::{kv, start, stop, unstarted};
use crate::harness::put;

const WARNING: &str = "other users have access to a directory with data";

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

/// Returns a path and everything below it.
fn tree(path: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(path).into_iter().flatten();
    entries
        .flat_map(|entry| tree(&entry.unwrap().path()))
        .chain([path.to_owned()])
        .collect()
}

fn assert_private(path: &Path) {
    for path in tree(path) {
        assert_eq!(mode(&path) & 0o077, 0, "{}", path.display());
    }
}

/// Creates a server that has every kind of file, and a umask that protects none.
fn careless() -> Server {
    let mut server = unstarted(&["--history-retention=1h"]);
    let flags = [("wal-dir", "wal"), ("audit-log", "audit")];
    let flags = flags.map(|(flag, name)| format!("--{flag}={}", server.path(name).display()));
    server.flags.extend(flags);
    prepare_with_shell(&mut server, "umask 0");
    server
}

#[tokio::test]
async fn restored_and_new_files_are_private() {
    let old = start(&[]);
    let mut server = careless();
    let backup = old.path("backup");
    let data_dir = server.data_dir();
    fs::write(old.path("backup.part"), "of an interrupted attempt").unwrap();

    let [file, directory] = [&backup, &data_dir].map(|path| path.to_str().unwrap());
    for arguments in [
        &["save", file][..],
        &["restore", file, "--data-dir", directory],
    ] {
        let mut command = ctl_command(programs::stentorctl());
        let output = command
            .args(["--endpoints", &old.endpoint(), "snapshot"])
            .args(arguments)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    assert_eq!(
        [
            &backup,
            &data_dir,
            &data_dir.join("member/restore.snapshot")
        ]
        .map(|path| mode(path)),
        [0o600, 0o700, 0o600]
    );

    let socket = server.path("socket");
    server
        .flags
        .push(format!("--listen-metrics-urls=unix://{}", socket.display()));
    server.restart().unwrap();
    kv(&server).await.put(put("k", "secret")).await.unwrap();
    assert_eq!(mode(&socket), 0o777, "the umask decides who may connect");
    stop(&mut server).await;
    for path in [data_dir, server.path("wal"), server.path("audit")] {
        assert_private(&path);
    }
    assert_eq!(server.logged(WARNING), 0);
}

#[tokio::test]
async fn copied_data_becomes_private_and_open_directories_are_reported() {
    let mut server = careless();
    server.restart().unwrap();
    stop(&mut server).await;

    let data_dir = server.data_dir();
    let wal = server.path("wal");
    let audit = server.path("audit");
    fs::create_dir(data_dir.join("damaged.earlier")).unwrap();
    fs::write(data_dir.join("unrelated"), "").unwrap();
    for path in [&data_dir, &wal, &audit]
        .into_iter()
        .flat_map(|path| tree(path))
    {
        let open = if path.is_dir() { 0o755 } else { 0o644 };
        fs::set_permissions(&path, Permissions::from_mode(open)).unwrap();
    }

    server.restart().unwrap();
    stop(&mut server).await;
    let modes =
        ["member", "damaged.earlier", "unrelated", ""].map(|name| mode(&data_dir.join(name)));
    assert_eq!(modes, [0o700, 0o700, 0o644, 0o755]);

    for path in tree(&wal) {
        let has_entries = path.is_file() && fs::metadata(&path).unwrap().len() > 0;
        if has_entries {
            assert_private(&path);
        }
    }
    assert_eq!(
        (mode(&audit), server.logged(WARNING)),
        (0o640, 2),
        "{}",
        server.log()
    );
}
