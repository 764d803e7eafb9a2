//! Tests of `stentorctl` in scripts that were written for etcdutl.

use std::path::Path;

use crate::harness::{Tool, etcd_or_skip, stentor, words};

/// Nothing listens here, since these commands need no server.
const NO_SERVER: &str = "127.0.0.1:1";

const STEPS: [&str; 2] = ["defrag", "migrate --target-version 3.5 --force"];

fn assert_is_refused(data_dir: &Path, advice: &str) {
    for step in STEPS {
        let line = format!("{step} --data-dir {}", data_dir.display());
        let run = Tool::ours().run(NO_SERVER, &words(&line), "");
        assert!(run.code != 0 && run.err.contains(advice), "{run:?}");
    }
}

#[test]
fn needless_maintenance_succeeds_in_a_directory_of_stentor() {
    let mut server = stentor(&[]);
    let backup = server.path("backup").display().to_string();
    Tool::ours().ok(&server.address(), &["snapshot", "save", &backup]);
    server.kill();

    let restored = server.path("restored");
    let line = format!(
        "snapshot restore {backup} --initial-memory-map-size 1024 --data-dir {}",
        restored.display()
    );
    let output = Tool::ours().ok(NO_SERVER, &words(&line));
    assert!(output.contains("--force-new-cluster"), "{output}");

    for data_dir in [server.data_dir(), restored] {
        for step in STEPS {
            let line = format!("{step} --data-dir {}", data_dir.display());
            let output = Tool::ours().ok(NO_SERVER, &words(&line));
            assert!(output.starts_with("Nothing to do"), "{output}");
        }
    }
    assert_is_refused(&server.path("missing"), "check --data-dir");
}

#[test]
fn maintenance_of_a_directory_of_etcd_is_refused() {
    if let Some(etcd) = etcd_or_skip(&[]) {
        assert_is_refused(&etcd.data_dir(), "etcd's own etcdutl");
    }
}

#[test]
fn commands_that_read_the_files_of_etcd_name_their_replacement() {
    for (line, advice) in [
        ("hashkv backup.db", "endpoint hashkv"),
        ("hash data", "endpoint hashkv"),
        ("list-bucket data", "get --prefix"),
        ("iterate-bucket data key", "get --prefix"),
        ("backup --data-dir data --backup-dir copy", "snapshot save"),
    ] {
        let run = Tool::ours().run(NO_SERVER, &words(line), "");
        assert!(run.code != 0 && run.err.contains(advice), "{run:?}");
    }
}
