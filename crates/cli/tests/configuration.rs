//! `export`, `apply` and `edit`, with Stentor and etcd.

use std::collections::BTreeMap;
use std::fs;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use stentor_harness::process::{Run, Running, Server};
use stentor_harness::programs::{self, Release};
use stentor_harness::settings;

use crate::guide::shell;
use crate::harness::{Tool, each_server, read_until, start, stentor, terminal};

/// Runs a script in the server's directory. Its errors are part of its output.
pub(crate) fn run(script: &str, server: &Server) -> Run {
    Running::start(&mut shell(script, server)).finish("")
}

/// Runs a script that must succeed, and returns its output.
pub(crate) fn ok(script: &str, server: &Server) -> String {
    let run = run(&format!("set -e\n{script}"), server);
    assert_eq!(run.code, 0, "{script}: {}", run.out);
    run.out
}

fn read_store(server: &Server) -> serde_json::Value {
    serde_json::from_str(&ok("stentorctl get --prefix '' -w json", server)).unwrap()
}

fn revision(server: &Server) -> i64 {
    read_store(server)["header"]["revision"].as_i64().unwrap()
}

/// Returns the values below a prefix, by the rest of their keys.
fn stored(prefix: &str, server: &Server) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let decode = |field: &serde_json::Value| {
        BASE64_STANDARD
            .decode(field.as_str().unwrap_or_default())
            .unwrap()
    };
    let store = read_store(server);
    let pairs = store["kvs"].as_array().into_iter().flatten();
    pairs
        .filter_map(|pair| {
            Some((
                decode(&pair["key"])
                    .strip_prefix(prefix.as_bytes())?
                    .to_vec(),
                decode(&pair["value"]),
            ))
        })
        .collect()
}

/// Returns a document with this many keys.
fn numbered(count: usize, value: &str) -> String {
    (0..count)
        .map(|n| format!("key-{n:05}: {value}\n"))
        .collect()
}

#[test]
fn export_and_apply_lose_no_byte() {
    const ALPHABET: &[u8] = b"ab01 \t\n\r\0\x1b\xc3\xa9\xff:#-'\"\\|/";
    let random = &mut StdRng::seed_from_u64(settings::seed(1));
    let mut bytes = || -> Vec<u8> {
        let length = random.random_range(0..12);
        (0..length)
            .map(|_| ALPHABET[random.random_range(0..ALPHABET.len())])
            .collect()
    };
    let original: BTreeMap<_, _> = (0..500).map(|_| (bytes(), bytes())).collect();

    let encode = |bytes| format!("!!binary '{}'", BASE64_STANDARD.encode(bytes));
    let lines = original
        .iter()
        .map(|(name, value)| format!("{}: {}\n", encode(name), encode(value)));
    let document: String = lines.collect();

    for server in each_server() {
        fs::write(server.path("original.yaml"), &document).unwrap();
        ok(
            "stentorctl apply /one/ original.yaml --yes
            stentorctl export /one/ exported.yaml
            stentorctl apply /two/ exported.yaml --yes
            stentorctl export /two/ | stentorctl apply /three/ - --yes",
            &server,
        );
        assert_eq!(stored("/three/", &server), original);
    }
}

#[test]
fn apply_writes_what_differs_and_deletes_only_when_told_to() {
    for server in each_server() {
        ok(
            "stentorctl put /app/same 1; stentorctl put /app/old 1; stentorctl put /app/version 1.1; stentorctl put /apple 1
            lease=$(stentorctl lease grant 600 | cut -d ' ' -f 2)
            stentorctl put /app/running 1 --lease=$lease; stentorctl put /app/taken 1 --lease=$lease
            printf 'same: 1\\nversion: 1.10\\nnew: no\\ntaken: 2\\n' > app.yaml",
            &server,
        );
        let before = revision(&server);

        let dry = run("stentorctl apply /app/ app.yaml --prune --dry-run", &server);
        let expected = "create   /app/new\n    + no\ndelete   /app/old\n    - 1\nchange   /app/version\n    - 1.1\n    + 1.10\n\
                        skip     /app/taken  (has a lease)\n1 to create, 1 to change, 1 to delete.\n";
        assert_eq!((dry.code, &*dry.out), (7, expected));
        assert_eq!(run("stentorctl apply /app/ app.yaml", &server).code, 128);
        assert_eq!(revision(&server), before);

        let applied = ok("stentorctl apply /app/ app.yaml --yes --keys-only", &server);
        assert!(
            applied.contains("Keeping 1 key") && !applied.contains("1.10"),
            "{applied}"
        );
        assert_eq!(revision(&server), before + 1);
        let leased = run("stentorctl apply /app/ app.yaml --dry-run", &server);
        assert!(
            leased.code == 7 && leased.out.contains("Nothing to change"),
            "{leased:?}"
        );

        ok(
            "stentorctl apply --prefix /app/ -f app.yaml --yes --prune",
            &server,
        );
        assert_eq!(
            ok("stentorctl export /app/", &server),
            "new: no\nsame: 1\nversion: 1.10\nLeft out 2 keys with a lease.\n"
        );
        assert_eq!(stored("/app", &server).len(), 6);
    }
}

#[test]
fn thousands_of_keys_are_one_revision_unless_one_of_them_has_changed() {
    let etcds = Release::available().into_iter().map(|release| release.etcd);
    for program in etcds.chain([programs::stentor().into()]) {
        let server = start(&program, &[]);
        let file = server.path("app.yaml");

        for (count, interference) in [
            (3, "put /app/key-00002 x"),
            (200, "del /app/key-00001"),
            (5_000, "put /app/key-04321 x"),
        ] {
            fs::write(&file, numbered(count, &count.to_string())).unwrap();
            let (terminal, stdio) = terminal();
            let arguments = ["apply", "/app/", file.to_str().unwrap()];
            let mut apply = Tool::ours().command(&server.address(), &arguments);
            apply
                .stdin(stdio())
                .stderr(stdio())
                .stdout(std::process::Stdio::null());
            let mut apply = apply.spawn().unwrap();

            read_until(&terminal, "[y/N] ");
            ok(&format!("stentorctl {interference}"), &server);
            let before = revision(&server);
            std::io::Write::write_all(&mut &terminal, b"y\n").unwrap();
            let key = interference.split(' ').nth(1).unwrap();
            read_until(
                &terminal,
                &format!("\"{key}\" was changed after the plan was made"),
            );
            assert_eq!(apply.wait().unwrap().code(), Some(1));
            assert_eq!(revision(&server), before);

            ok("stentorctl apply /app/ app.yaml --yes", &server);
            assert_eq!(revision(&server), before + 1);
            assert_eq!(
                ok("stentorctl export /app/", &server),
                numbered(count, &count.to_string())
            );
        }
    }
}

#[test]
fn the_suggested_command_undoes_a_large_change_in_one_revision() {
    let server = stentor(&[]);
    fs::write(server.path("app.yaml"), numbered(1_000, "new")).unwrap();
    ok("stentorctl put /app/old 1", &server);

    let applied = ok("stentorctl apply /app/ app.yaml --yes --prune", &server);
    let before = revision(&server);
    ok(
        &format!("{} --yes", applied.lines().last().unwrap()),
        &server,
    );
    assert_eq!(revision(&server), before + 1);
    assert_eq!(ok("stentorctl export /app/", &server), "old: 1\n");
}

#[test]
fn a_change_beyond_the_limits_is_split_only_when_told_to() {
    for program in programs::stentor_and_etcd() {
        for (limit, value) in [
            ("--max-txn-ops=10", "x".to_owned()),
            ("--max-txn-ops=128", "x".repeat(100_000)),
        ] {
            let server = start(&program, &[limit]);
            fs::write(server.path("app.yaml"), numbered(40, &value)).unwrap();

            let refused = run("stentorctl apply /app/ app.yaml --yes --keys-only", &server);
            assert!(
                refused.code == 1 && refused.out.contains("add --split"),
                "{refused:?}"
            );
            assert_eq!(revision(&server), 1);

            let split = ok(
                "stentorctl apply /app/ app.yaml --yes --keys-only --split",
                &server,
            );
            assert!(split.contains("Changed 40 keys in 4 revisions"), "{split}");
            ok("stentorctl apply /app/ app.yaml --dry-run", &server);
        }
    }
}

#[test]
fn a_folder_has_a_key_for_each_ordinary_file() {
    let server = stentor(&[]);
    ok(
        r"mkdir -p config/flags config/.git && cd config
        printf '\357\273\277on\r\n' > flags/checkout; printf 'a\r\nb\r\n' > motd; printf '\377\000\n' > key
        touch .git/HEAD .DS_Store motd~ Thumbs.db; ln -s flags/checkout link
        stentorctl apply /text/ . --yes; stentorctl apply /exact/ . --yes --exact",
        &server,
    );

    let pairs = |checkout: &[u8], motd: &[u8]| {
        let pairs = [
            ("flags/checkout", checkout),
            ("link", checkout),
            ("motd", motd),
            ("key", b"\xff\0\n"),
        ];
        BTreeMap::from(pairs.map(|(name, value)| (name.into(), value.to_vec())))
    };
    assert_eq!(stored("/text/", &server), pairs(b"on", b"a\nb\n"));
    assert_eq!(
        stored("/exact/", &server),
        pairs(b"\xef\xbb\xbfon\r\n", b"a\r\nb\r\n")
    );
}

#[test]
fn likely_mistakes_change_nothing() {
    let server = stentor(&[]);
    ok(
        "stentorctl put /app/a 1; echo 'a: 2' > app.yaml; echo secret > secret; touch empty.yaml; echo {a:1 b:2} > a.json
        mkdir empty outside pipe; ln -s ../secret outside/link; mkfifo pipe/fifo",
        &server,
    );

    for (arguments, problem) in [
        ("/app app.yaml", "did you mean /app/?"),
        ("app.yaml /app/", "the first argument is the prefix"),
        ("/app/", "name a prefix and a source"),
        ("/app/ missing.yaml", "can't read missing.yaml"),
        ("/app/ empty.yaml", "the file is empty"),
        ("/app/ a.json", "isn't JSON"),
        ("/app/ empty", "has no files"),
        ("/app/ outside", "leads out of the folder"),
        ("/app/ pipe", "neither a file nor a folder"),
    ] {
        let refused = run(
            &format!("stentorctl apply --prune --yes {arguments}"),
            &server,
        );
        assert!(
            refused.code != 0 && refused.out.contains(problem),
            "{arguments}: {refused:?}"
        );
    }
    assert_eq!(revision(&server), 2);
}

#[test]
fn edit_saves_the_text_and_keeps_the_lease() {
    for server in each_server() {
        let edited = ok(
            r#"export TMPDIR=$PWD/tmp VISUAL=; mkdir tmp
            EDITOR='echo on >' stentorctl edit /flag
            stentorctl put /flag on --lease=$(stentorctl lease grant 600 | cut -d ' ' -f 2) >/dev/null
            EDITOR='sed -i s/on/off/' stentorctl edit /flag
            EDITOR=true stentorctl edit /flag
            rmdir tmp"#,
            &server,
        );
        let expected = "    + on\nCreated the key at revision 2.\n    - on\n    + off\nSaved at revision 4.\nNothing was changed.";
        assert!(edited.starts_with(expected), "{edited}");

        assert_eq!(stored("/flag", &server)[&vec![]], b"off");
        assert!(read_store(&server)["kvs"][0]["lease"].is_i64());
    }
}

#[test]
fn edit_keeps_a_text_that_it_cannot_save() {
    for server in each_server() {
        for (editor, problem) in [
            ("stentorctl put /flag theirs; echo mine >", "+ theirs"),
            ("stentorctl del /flag; echo mine >", "has deleted the key"),
            ("fail() { echo mine > $1; false; }; fail", "has failed"),
            ("echo mine >", "no longer JSON"),
        ] {
            let original = if problem.contains("JSON") { "{}" } else { "on" };
            ok(&format!("stentorctl put /flag {original}"), &server);
            let failed = run(
                &format!("TMPDIR=$PWD VISUAL='{editor}' stentorctl edit /flag"),
                &server,
            );
            assert!(
                failed.code != 0 && failed.out.contains(problem),
                "{failed:?}"
            );
            assert_ne!(
                ok("stentorctl get /flag --print-value-only", &server),
                "mine\n"
            );

            let advice = failed.out.lines().find(|line| line.contains("put /flag <"));
            ok(advice.unwrap(), &server);
            assert_eq!(stored("/flag", &server)[&vec![]], b"mine");
        }
    }
}

#[test]
fn undo_needs_only_the_permissions_for_the_keys_of_its_revision() {
    let server = stentor(&["--bcrypt-cost=4"]);
    let undone = ok(
        "stentorctl user add root:root; stentorctl user add dev:dev; stentorctl role add dev; stentorctl user grant-role dev dev
        for prefix in /a/ /a/x /c/; do stentorctl role grant-permission dev readwrite $prefix --prefix; done
        stentorctl put /a/x old; stentorctl put /b/x old
        printf 'a/x: new\\nc/x: new\\n' | stentorctl apply / - --yes
        stentorctl auth enable
        stentorctl --user dev:dev undo 4 --yes
        stentorctl --user root:root export /",
        &server,
    );
    assert!(
        undone.contains("Restored 2 keys") && undone.ends_with("a/x: old\nb/x: old\n"),
        "{undone}"
    );
}
