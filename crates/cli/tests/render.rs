//! `render`, with Stentor and etcd. crates/testing/e2e/tests/agents takes it through outages and restores.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use rustix::process::geteuid;
use stentor_harness::process::{Running, Server, Signal};

use crate::configuration::{ok, run};
use crate::guide::shell;
use crate::harness::{each_server, stentor};

/// Its check refuses the word `bad`, and its reload fails while the file `broken` exists.
const RENDER: &str = "stentorctl render /app/ --template template --output out.conf --settle 10ms \
                      --check '! grep -q bad {file}' --reload 'test ! -e broken && echo reloaded $(cat out.conf)'";

fn prepare(server: &Server) {
    fs::write(server.path("template"), "{{ key('/app/value') }}\n").unwrap();
    ok("stentorctl put /app/value first", server);
}

fn output(server: &Server) -> String {
    fs::read_to_string(server.path("out.conf")).unwrap()
}

/// Reads the output up to the next line that contains `text`, and fails if a reload comes first.
fn expect(render: &mut Running, text: &str) {
    let line = render.find_line(text, |line| {
        (line.contains(text) || line.starts_with("reloaded")).then(|| line.to_owned())
    });
    assert!(line.contains(text), "{line} came before {text}");
}

#[test]
fn only_a_new_and_good_result_replaces_the_file() {
    for server in each_server() {
        prepare(&server);
        let mut render = Running::start(&mut shell(&format!("exec {RENDER}"), &server));
        expect(&mut render, "reloaded first");

        ok(
            "stentorctl put /app/unused 1; stentorctl put /app/value first; stentorctl put /app/value bad",
            &server,
        );
        expect(&mut render, "the check has failed");
        ok("stentorctl del /app/value", &server);
        expect(
            &mut render,
            "after reading \"/app/value\": a key or a variable doesn't exist",
        );
        assert_eq!(output(&server), "first\n");

        ok("stentorctl put /app/value '$(touch injected)'", &server);
        expect(&mut render, "reloaded $(touch injected)");
        expect(&mut render, "Reloaded.");
        render.signal(Signal::TERM);
        assert_eq!(render.end().code, 0);
        assert_eq!(
            ok("ls -A | grep -e injected -e '^[.]' || true", &server),
            ""
        );
    }
}

#[test]
fn a_failed_reload_is_tried_again_even_by_the_next_run() {
    let server = stentor(&[]);
    prepare(&server);
    fs::write(server.path("broken"), "").unwrap();
    let failed = run(&format!("{RENDER} --once"), &server);
    assert!(
        failed.code == 1 && failed.out.contains("the reload has failed"),
        "{failed:?}"
    );

    let mut render = Running::start(&mut shell(&format!("exec {RENDER}"), &server));
    expect(&mut render, "the reload has failed");
    fs::remove_file(server.path("broken")).unwrap();
    expect(&mut render, "reloaded first");
    expect(&mut render, "Reloaded.");

    assert_eq!(ok(&format!("{RENDER} --once"), &server), "");
}

#[test]
fn a_file_keeps_its_mode_and_owner_and_a_new_one_is_private() {
    let server = stentor(&[]);
    prepare(&server);
    let metadata = || fs::metadata(server.path("out.conf")).unwrap();
    ok(&format!("{RENDER} --once"), &server);
    assert_eq!(metadata().mode() & 0o777, 0o600);

    ok(
        "mv out.conf real.conf; ln -s real.conf out.conf; chmod 640 out.conf",
        &server,
    );
    if geteuid().is_root() {
        ok("chown 12:34 real.conf", &server);
    }
    let old = metadata();
    ok(
        &format!("stentorctl put /app/value second; {RENDER} --once; test -L out.conf"),
        &server,
    );

    let new = metadata();
    assert_eq!(
        (new.mode(), new.uid(), new.gid()),
        (old.mode(), old.uid(), old.gid())
    );
    assert_ne!(new.ino(), old.ino(), "the file was written in place");
    assert_eq!(output(&server), "second\n");

    ok(&format!("{RENDER} --once --mode 644"), &server);
    assert_eq!(metadata().mode() & 0o777, 0o644);
}

#[test]
fn a_store_without_keys_replaces_a_file_only_when_told_to() {
    let server = stentor(&[]);
    fs::write(server.path("template"), "{{ keys('/app/') | length }} keys").unwrap();
    fs::write(server.path("out.conf"), "old").unwrap();

    let mut render = Running::start(&mut shell(&format!("exec {RENDER}"), &server));
    expect(&mut render, "--allow-empty");
    assert_eq!(output(&server), "old");
    ok("stentorctl put /app/value 1", &server);
    expect(&mut render, "reloaded 1 keys");
    ok("stentorctl del /app/value", &server);
    expect(&mut render, "reloaded 0 keys");
    drop(render);

    fs::write(server.path("out.conf"), "old").unwrap();
    ok(&format!("{RENDER} --once --allow-empty"), &server);
    assert_eq!(output(&server), "0 keys");
}

#[test]
fn several_prefixes_show_one_revision() {
    const ROUNDS: usize = 20;
    for server in each_server() {
        fs::write(
            server.path("template"),
            "{{ key('/a/n') | default(0) }}={{ key('/b/n') | default(0) }}",
        )
        .unwrap();
        let command = "exec stentorctl render /a/ /b/ -t template -o out.conf --settle 0s --reload 'echo $(cat out.conf)'";
        let mut render = Running::start(&mut shell(command, &server));

        let apply = r"printf 'a/n: %s\nb/n: %s\n' $n $n | stentorctl apply / - --yes";
        ok(
            &format!("for n in $(seq {ROUNDS}); do {apply}; done"),
            &server,
        );
        render.find_line("the last round", |line| {
            let (a, b) = line.split_once('=')?;
            assert_eq!(a, b);
            (a == ROUNDS.to_string()).then_some(())
        });
    }
}

#[test]
fn mistakes_and_outages_leave_the_file_as_it_is() {
    let mut server = stentor(&[]);
    prepare(&server);
    fs::write(server.path("out.conf"), "old").unwrap();

    for (flags, problem) in [
        (
            "-o out.conf --check 'nginx -t'",
            "it would check the old file",
        ),
        (
            "-o out.conf --check 'exec tail -f {file}' --timeout 10ms",
            "killed after 10ms",
        ),
        ("-o template", "would replace the template"),
        ("-o .", "isn't an ordinary file"),
    ] {
        let failed = run(
            &format!("stentorctl render /app/ -t template --once {flags}"),
            &server,
        );
        assert!(
            failed.code != 0 && failed.out.contains(problem),
            "{flags}: {failed:?}"
        );
    }

    server.kill();
    assert_eq!(
        run(&format!("{RENDER} --once --command-timeout 100ms"), &server).code,
        1
    );
    assert_eq!(output(&server), "old");
}
