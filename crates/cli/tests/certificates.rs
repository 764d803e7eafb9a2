//! Revocations on running servers, files as people save them, and `cert check`.

use std::fs;
use std::path::Path;

use stentor_harness::ca::Authority;
use stentor_harness::ca::saved::FORMS;
use stentor_harness::ca::unusual::{self, AcceptedBy};
use stentor_harness::process::{Peer, Run, Running, Server, Signal, free_port};
use stentor_harness::programs;

use crate::harness::{Tool, words};

fn ours(endpoint: &str, line: &str) -> Run {
    Tool::ours().run(endpoint, &words(line), "")
}

#[track_caller]
fn ok(endpoint: &str, line: &str) -> String {
    Tool::ours().ok(endpoint, &words(line))
}

/// Starts a member with the directory `m` of the CA in `dir`.
fn start_member(dir: &Path) -> Server {
    let flag = format!("--cert-dir={}/m", dir.display());
    Server::start_with(programs::stentor(), &[&flag], |server| {
        let peer_url = format!("https://127.0.0.1:{}", free_port());
        server.https = true;
        server.peer = Some(Peer::alone("m", &peer_url));
    })
    .unwrap()
}

/// Starts a relay with the directory `m` of the CA in `dir`.
fn start_relay(dir: &Path, source: &Server) -> Server {
    let dir = dir.display();
    let flags = format!(
        "--cert-dir={dir}/m --source-trusted-ca-file={dir}/m/ca.crt --source-cert-file={dir}/m/tls.crt \
         --source-key-file={dir}/m/tls.key"
    );
    Server::start_with(programs::stentor(), &words(&flags), |server| {
        server.https = true;
        server.source = Some(source.endpoint());
        server.peer = None;
    })
    .unwrap()
}

/// Starts a watch of the key `a` as a user, and waits until it has seen the first value.
fn watch(server: &Server, dir: &Path, user: &str) -> Running {
    let line = format!("watch a --rev 1 --cert-dir {}/{user}", dir.display());
    let mut watch = Tool::ours().start(&server.address(), &words(&line));
    watch.until("first\n");
    watch
}

#[test]
fn the_first_revocation_ends_open_watches_on_members_and_relays() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().display();
    ok(
        "",
        &format!("cert ca --dir {dir} --members m --clients root,app"),
    );
    let member = start_member(temp.path());
    let endpoint = member.address();
    ok(&endpoint, &format!("put a first --cert-dir {dir}/root"));

    let relay = start_relay(temp.path(), &member);
    let mut servers = [member, relay];
    let [innocent, revoked] = ["root", "app"].map(|user| {
        servers
            .each_ref()
            .map(|server| watch(server, temp.path(), user))
    });

    // This also writes the list into the directory of the servers.
    ok("", &format!("cert revoke app --dir {dir}"));
    for server in &mut servers {
        server.wait_for_log("no longer trusted").unwrap();
    }
    ok(&endpoint, &format!("put a secret --cert-dir {dir}/root"));

    for mut watch in innocent {
        watch.until("secret\n");
    }
    for watch in revoked {
        // The watch keeps trying to connect, since its certificate may be replaced.
        watch.signal(Signal::KILL);
        let run = watch.end();
        assert!(!run.out.contains("secret"), "{run:?}");
    }
    for server in &servers {
        let log = server.log();
        for line in log
            .lines()
            .filter(|line| line.contains("no longer trusted"))
        {
            assert!(line.contains(r#""name":"app""#), "{line}");
        }
    }

    // Losing the list doesn't undo the revocation.
    fs::remove_file(temp.path().join("m/ca.crl")).unwrap();
    let run = ours(&endpoint, &format!("get a --cert-dir {dir}/app"));
    assert!(run.err.contains("Revoked"), "{run:?}");
}

#[test]
fn files_work_however_they_were_saved() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().display();
    ok(
        "",
        &format!("cert ca --dir {dir} --members m --clients root,app"),
    );
    ok("", &format!("cert revoke app --dir {dir}"));

    // What counts is always the second block of a file, where a mistake would be silent.
    let other = Authority::new();
    let other_list = other.revoke(&[]).0;
    let mut files = Vec::new();
    for owner in ["m", "root"] {
        for (name, first) in [
            ("ca.crt", &*other.pem),
            ("ca.crl", &*other_list),
            ("tls.crt", ""),
            ("tls.key", ""),
        ] {
            let path = temp.path().join(owner).join(name);
            files.push((fs::read_to_string(&path).unwrap(), path, first));
        }
    }
    let ca_files = ["ca.crt", "ca.key", "ca.crl"].map(|name| temp.path().join(name));
    let ca_files = ca_files.map(|path| (fs::read_to_string(&path).unwrap(), path, ""));

    for (number, (form, save)) in FORMS.into_iter().enumerate() {
        println!("{form}");
        for (pem, path, first) in files.iter().chain(&ca_files) {
            fs::write(path, [save(first), save(pem)].concat()).unwrap();
        }

        let member = start_member(temp.path());
        ok(&member.address(), &format!("get a --cert-dir {dir}/root"));
        let run = ours(&member.address(), &format!("get a --cert-dir {dir}/app"));
        assert!(run.err.contains("Revoked"), "{run:?}");

        ok("", &format!("cert client user{number} --dir {dir}"));
        ok("", &format!("cert revoke user{number} --dir {dir}"));
    }
}

#[test]
fn a_cut_file_is_reported_with_its_name_and_line() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("ca.crt");
    let pem = Authority::new().pem;
    fs::write(&path, format!("\n{}", &pem[..pem.len() / 2])).unwrap();

    let run = ours(
        "https://127.0.0.1:1",
        &format!("get a --cacert {}", path.display()),
    );
    assert!(
        run.err
            .contains("ca.crt: the PEM block that begins on line 2 is cut off"),
        "{run:?}"
    );
}

#[test]
fn check_tells_which_certificates_a_server_accepts() {
    let temp = tempfile::tempdir().unwrap();
    let cases = unusual::cases();
    let roots = temp.path().join("roots.crt");
    fs::write(
        &roots,
        String::from_iter(cases.iter().map(|case| &*case.root)),
    )
    .unwrap();
    let check = |files: &str| ours("", &format!("cert check {} {files}", roots.display()));

    let mut paths = Vec::new();
    for (number, case) in cases.iter().enumerate() {
        let files = case.identity.write(temp.path(), &number.to_string());
        paths.push(files.certificate.display().to_string());
    }
    let run = check(&paths.join(" "));
    assert_eq!((run.code, run.out.lines().count()), (1, cases.len()));
    for (case, line) in cases.iter().zip(run.out.lines()) {
        let is_accepted = case.accepted_by == AcceptedBy::Both;
        assert_eq!(
            line.contains(": accepted"),
            is_accepted,
            "{}: {line}",
            case.name
        );
    }
    assert_eq!(check(&paths[0]).code, 0);

    let weak = temp.path().join("weak.crt");
    fs::write(&weak, unusual::WEAK_KEY).unwrap();
    let run = check(&weak.display().to_string());
    assert!(
        run.out
            .contains("refused, because its RSA key has 1024 bits"),
        "{run:?}"
    );
}
