//! Salvages of stores whose log starts at the first entry, which is all of history only if the cluster began empty.

use std::fs;

use bytes::Bytes;
use sha1::{Digest as _, Sha1};
use stentor_harness::process::{Server, ctl_command, to_text};
use stentor_harness::programs::{self, Release};

use super::files::{self, Harm, Part};
use super::{Written, refusal, replace, salvage, stentor};
use crate::{output, start, stop};

const NO_LOSS: &str = "No write was lost";
const UNKNOWN: &str = "May be lost: all keys, leases and users that the cluster began with";

/// A change of the files of a stopped server.
type Change = fn(&Server);

/// Makes the file `identity` look as if it had been written before it said how the cluster began.
fn forget_beginning(server: &Server) {
    let path = server.member_dir().join("identity");
    let text = fs::read_to_string(&path).unwrap();
    let kept: String = text
        .split_inclusive('\n')
        .filter(|line| !line.contains("began_empty") && !line.starts_with("sha1 "))
        .collect();

    let checksum = Bytes::from_owner(Sha1::digest(&kept));
    fs::write(path, format!("{kept}sha1 {checksum:x}\n")).unwrap();
}

/// Deletes all tables with members, users and leases, and with the store's position in the log.
fn lose_records(server: &Server) {
    let tables = files::named(&files::store(&server.data_dir()), |name| {
        name.ends_with(".sst")
    });
    for table in tables.iter().filter(|table| files::is_record_table(table)) {
        fs::remove_file(table).unwrap();
    }
}

/// Runs `stentor salvage`. Returns its output, as an error if it has failed.
fn salvage_with(server: &Server, flags: &[&str]) -> Result<String, String> {
    let data_dir = format!("--data-dir={}", server.data_dir().display());
    let output = output(&[&["salvage", &data_dir], flags].concat());
    if output.status.success() {
        Ok(to_text(&output.stdout))
    } else {
        Err(to_text(&output.stderr))
    }
}

/// Runs a command of `stentorctl`. Returns its output, or `None` if it has failed.
fn ctl(server: &Server, line: &str) -> Option<String> {
    let mut command = ctl_command(programs::stentorctl());
    command.args(["--endpoints", &server.endpoint()]);
    let output = command.args(line.split(' ')).output().unwrap();
    output.status.success().then(|| to_text(&output.stdout))
}

/// Writes keys to an etcd, enables authentication, and moves it. Then writes more keys, and stops the server. Returns it
/// with a listing of all keys, or `None` if there is no etcd.
async fn moved(keys_before: usize, keys_after: usize) -> Option<(Server, String)> {
    let release = Release::all_or_skip().pop()?;
    let mut server = Server::start(&release.etcd, &["--bcrypt-cost=4"]).unwrap();
    let mut written = Written::default();
    for key in 0..keys_before {
        written.put(&server, key).await;
    }
    for line in [
        "user add root:secret",
        "role add root",
        "user grant-role root root",
        "auth enable",
    ] {
        ctl(&server, line).unwrap();
    }
    server.stop().await.unwrap();

    let etcd_data_dir = server.data_dir();
    server.binary = stentor().to_owned();
    server
        .flags
        .push("--initial-cluster-state=existing".to_owned());
    server.set_data_dir(server.path("stentor"));
    let mut import = ctl_command(stentor());
    import.args(["migrate", "import"]);
    import.args(server.command().get_args());
    let imported = import
        .arg("--etcd-data-dir")
        .arg(etcd_data_dir)
        .output()
        .unwrap();
    assert!(imported.status.success(), "{imported:?}");

    server.restart().unwrap();
    for key in 0..keys_after {
        ctl(&server, &format!("--user=root:secret put later{key} v")).unwrap();
    }
    let all = ctl(&server, "--user=root:secret get a z").unwrap();
    assert_eq!(all.lines().count(), 2 * (keys_before + keys_after));
    stop(&mut server).await;

    replace(&server.path("intact"), &server.data_dir());
    Some((server, all))
}

/// Undoes all damage and all salvages since [`moved`].
fn reset(server: &mut Server) {
    server.kill();
    replace(&server.data_dir(), &server.path("intact"));
}

#[tokio::test]
async fn a_store_from_etcd_keeps_its_keys_and_users_without_its_manifest() {
    // With no keys in etcd, the log has the whole history of keys, and lacks only the users.
    for keys_before in [20, 0] {
        let Some((mut server, all)) = moved(keys_before, 1).await else {
            return;
        };

        let identities: [Change; 3] = [
            |_| {},
            forget_beginning,
            |server| Part::Member.damage(&server.data_dir(), Harm::Delete),
        ];
        for change_identity in identities {
            reset(&mut server);
            change_identity(&server);
            Part::Manifest.damage(&server.data_dir(), Harm::Delete);

            let refused = salvage_with(&server, &["--accept-auth-off"]).unwrap_err();
            assert!(refused.contains("Authentication will be on"), "{refused}");
            salvage_with(&server, &["--accept-auth-on"]).unwrap();

            server.restart().unwrap();
            assert_eq!(ctl(&server, "--user=root:secret get a z").unwrap(), all);
            assert_eq!(ctl(&server, "get a z"), None);
        }
    }
}

#[tokio::test]
async fn the_log_does_not_replace_a_store_from_etcd() {
    let Some((server, _)) = moved(2, 1).await else {
        return;
    };

    Part::Store.damage(&server.data_dir(), Harm::Delete);
    let refused = salvage_with(&server, &["--accept-auth-off"]).unwrap_err();
    assert!(
        refused.contains("began with data from etcd") && refused.contains("Restore a backup"),
        "{refused}"
    );

    // Now nothing shows that the cluster was moved, so the operator has to decide.
    forget_beginning(&server);
    let refused = salvage_with(&server, &[]).unwrap_err();
    assert!(
        refused.contains(UNKNOWN) && refused.contains("will be OFF") && !refused.contains(NO_LOSS),
        "{refused}"
    );
}

/// Only the keys show that the cluster was moved, and a replay of the log reaches a higher revision than they do.
#[tokio::test]
async fn keys_from_etcd_are_not_given_up_for_a_longer_log() {
    let Some((mut server, all)) = moved(2, 0).await else {
        return;
    };
    server.restart().unwrap();
    for key in 0..3 {
        ctl(&server, &format!("--user=root:secret put later{key} v")).unwrap();
    }
    server.kill();

    Part::Store.replace(&server.data_dir(), &server.path("intact"));
    forget_beginning(&server);
    lose_records(&server);
    let refused = salvage_with(&server, &[]).unwrap_err();
    assert!(
        refused.contains("later writes are lost") && refused.contains("will be OFF"),
        "{refused}"
    );

    salvage_with(&server, &["--accept-auth-off"]).unwrap();
    server.restart().unwrap();
    assert_eq!(ctl(&server, "get a z").unwrap(), all);
}

#[tokio::test]
async fn a_cluster_that_began_empty_is_rebuilt_even_if_its_identity_does_not_say_so() {
    let mut server = start(&[]);
    let mut written = Written::to(&server).await;
    written.put_block(&server, 0).await;
    ctl(&server, &format!("compact {}", written.revision())).unwrap();
    stop(&mut server).await;
    forget_beginning(&server);
    replace(&server.path("intact"), &server.data_dir());

    let damages: [(Change, &str); 4] = [
        (
            |server| Part::Table.damage(&server.data_dir(), Harm::Flip),
            NO_LOSS,
        ),
        (
            |server| Part::Manifest.damage(&server.data_dir(), Harm::Delete),
            UNKNOWN,
        ),
        (lose_records, UNKNOWN),
        (
            |server| Part::Store.damage(&server.data_dir(), Harm::Delete),
            UNKNOWN,
        ),
    ];
    for (damage, expected) in damages {
        reset(&mut server);
        damage(&server);
        let report = salvage_with(&server, &["--accept-auth-off"]).unwrap();
        assert!(report.contains(expected), "{report}");

        server.spawn().unwrap();
        written.is_served_by(&mut server).await;
    }

    // One run of the server is enough to record the beginning.
    reset(&mut server);
    server.restart().unwrap();
    stop(&mut server).await;
    Part::Store.damage(&server.data_dir(), Harm::Delete);
    let report = salvage_with(&server, &[]).unwrap();
    assert!(report.contains(NO_LOSS), "{report}");
}

/// A salvaged store that has lost its position starts a log at the first entry again.
#[tokio::test]
async fn the_log_does_not_replace_a_salvaged_store() {
    let mut server = start(&[]);
    let mut written = Written::to(&server).await;
    stop(&mut server).await;
    files::truncate_log(&server.data_dir());
    lose_records(&server);
    let advice = refusal(&mut server).await;
    salvage(&server, &advice).unwrap();

    server.restart().unwrap();
    written.put(&server, 10).await;
    stop(&mut server).await;
    replace(&server.path("intact"), &server.data_dir());

    Part::Store.damage(&server.data_dir(), Harm::Delete);
    let refused = salvage_with(&server, &["--accept-auth-off"]).unwrap_err();
    assert!(refused.contains("nothing can be saved"), "{refused}");

    reset(&mut server);
    Part::Manifest.damage(&server.data_dir(), Harm::Delete);
    salvage_with(&server, &["--accept-auth-off"]).unwrap();
    server.spawn().unwrap();
    written.is_served_by(&mut server).await;
}
