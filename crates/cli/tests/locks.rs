//! Locks and elections, which last until they are interrupted.

use std::time::Instant;

use serde_json::Value;
use stentor_harness::process::{Run, Running, Server, Signal, TIMEOUT};
use stentor_harness::programs::Release;

use crate::harness::{Tool, available_etcdctls, each_server, stentor, words};
use crate::stentor_only::UNREACHABLE;

fn start(tool: &Tool, server: &Server, line: &str) -> Running {
    tool.start(&server.address(), &words(line))
}

/// Waits until `count` keys are in the queue, and returns them in order.
fn queue(server: &Server, prefix: &str, count: usize) -> Vec<String> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let args = [
            "get",
            prefix,
            "--prefix",
            "--keys-only",
            "--sort-by=CREATE",
            "--order=ASCEND",
        ];
        let out = Tool::ours().ok(&server.address(), &args);
        let keys: Vec<_> = out
            .lines()
            .filter(|line| !line.is_empty())
            .map(str::to_owned)
            .collect();

        if keys.len() == count {
            return keys;
        }
        assert!(Instant::now() < deadline, "not {count}: {keys:?}");
    }
}

fn interrupt(running: Running, signal: Signal) -> Run {
    running.signal(signal);
    running.end()
}

#[test]
fn a_signal_releases_the_lock_to_the_next_waiter() {
    let server = stentor(&[]);
    let mut first = start(&Tool::ours(), &server, "lock l");
    let key = queue(&server, "l/", 1).remove(0);
    assert_eq!(first.until("\n\n"), format!("{key}\n\n"));

    let second = start(&Tool::ours(), &server, "lock l");
    queue(&server, "l/", 2);
    let mut third = start(&Tool::ours(), &server, "lock l");
    let keys = queue(&server, "l/", 3);

    // An interrupted waiter leaves the queue and reports that it didn't hold the lock.
    let gave_up = interrupt(second, Signal::INT);
    assert_eq!(
        (gave_up.code, gave_up.out.as_str(), gave_up.err.as_str()),
        (1, "", "Error: context canceled\n")
    );
    assert_eq!(queue(&server, "l/", 2), [&keys[0][..], &keys[2]]);

    assert_eq!(interrupt(first, Signal::INT).code, 0);
    assert_eq!(third.until("\n\n"), format!("{}\n\n", keys[2]));
    assert_eq!(interrupt(third, Signal::TERM).code, 0);
    queue(&server, "l/", 0);
}

/// Runs a command while it holds the lock `l`.
fn run_locked(tool: &Tool, server: &Server, command: &[&str]) -> Run {
    tool.run(&server.address(), &[&["lock", "l"], command].concat(), "")
}

#[test]
fn lock_returns_the_exit_code_of_its_command() {
    let server = stentor(&[]);
    let script = "echo \"$ETCD_LOCK_KEY $ETCD_LOCK_REV\"; exit 3";
    let done = run_locked(&Tool::ours(), &server, &["--", "sh", "-c", script]);
    let (key, revision) = done.out.trim_end().split_once(' ').unwrap();
    assert!(key.starts_with("l/") && revision == "2", "{done:?}");
    assert_eq!(
        (done.code, done.err.as_str()),
        (3, "Error: exit status 3\n")
    );
    queue(&server, "l/", 0);

    let killed = "Error: signal: killed\n";
    let missing = "Error: exec: \"no-such-program\": executable file not found in $PATH\n";
    for (command, code, err) in [
        (&["true"][..], 0, ""),
        (&["--", "sh", "-c", "kill -9 $$"], 255, killed),
        (&["no-such-program"], 1, missing),
    ] {
        let run = run_locked(&Tool::ours(), &server, command);
        assert_eq!(
            (run.code, run.out.as_str(), run.err.as_str()),
            (code, "", err)
        );
    }

    // The second holder has a later revision than the first one.
    let mut holding = start(&Tool::ours(), &server, "lock l");
    holding.until("\n\n");
    let waiting = Tool::ours().start(
        &server.address(),
        &["lock", "l", "--", "sh", "-c", "echo $ETCD_LOCK_REV"],
    );
    queue(&server, "l/", 2);

    let put = Tool::ours().ok(&server.address(), &["put", "other", "1", "-w", "json"]);
    interrupt(holding, Signal::INT);

    let put: Value = serde_json::from_str(&put).unwrap();
    let revision: i64 = waiting.end().out.trim_end().parse().unwrap();
    assert!(
        revision > put["header"]["revision"].as_i64().unwrap(),
        "{revision} after {put}"
    );
}

#[test]
fn lock_fails_immediately_if_the_server_is_unreachable() {
    for line in ["lock l", "elect e p", "elect -l e"] {
        let args: Vec<&str> = line.split(' ').chain(["--command-timeout=300ms"]).collect();
        let run = Tool::ours().run(UNREACHABLE, &args, "");
        assert_eq!((run.code, run.out.as_str()), (1, ""), "{run:?}");
    }
}

#[test]
fn losing_the_lock_ends_the_command() {
    let server = stentor(&[]);
    for (line, message) in [
        ("lock l", "Error: session expired"),
        ("elect l p", "Error: elect: session expired"),
    ] {
        let holding = start(&Tool::ours(), &server, line);
        let key = queue(&server, "l/", 1).remove(0);
        Tool::ours().ok(
            &server.address(),
            &["lease", "revoke", key.trim_start_matches("l/")],
        );
        let run = holding.end();
        assert!(run.code == 1 && run.err.starts_with(message), "{run:?}");
    }
}

/// Starts a script under the lock `l`. Returns once the script has printed `started`.
fn start_script(server: &Server, flag: &str, script: &str) -> Running {
    let args = ["lock", "l", flag, "--", "sh", "-c", script];
    let mut holding = Tool::ours().start(&server.address(), &args);
    holding.until("started\n");
    holding
}

/// Has an orphan, and a child that ignores SIGTERM. Since all share the output, that ends only when all have ended.
const STUBBORN_SCRIPT: &str = "
    (sh -c 'sleep 60; echo orphan' &)
    (trap '' TERM; echo started; sleep 60; echo child)
    echo script";

#[test]
fn a_lost_lock_ends_all_processes_of_the_command() {
    let server = stentor(&[]);
    for take_away in ["lease revoke ", "del l/"] {
        let holding = start_script(&server, "--kill-after=100ms", STUBBORN_SCRIPT);
        let key = queue(&server, "l/", 1).remove(0);
        let line = key.replace("l/", take_away);
        Tool::ours().ok(&server.address(), &words(&line));

        let run = holding.end();
        assert_eq!((run.code, run.out.as_str()), (1, "started\n"), "{run:?}");
        assert!(run.err.contains("the lock was lost"), "{run:?}");
    }
}

#[test]
fn a_command_may_clean_up_but_fails_if_its_lock_is_lost() {
    let server = stentor(&[]);
    let script = "trap 'echo cleaned; exit 0' TERM; sh -c 'echo started; exec sleep 60' & wait";
    let holding = start_script(&server, "--kill-after=1h", script);
    Tool::ours().ok(&server.address(), &words("del --prefix l/"));

    let run = holding.end();
    assert_eq!((run.code, run.out.as_str()), (1, "started\ncleaned\n"));
}

#[test]
fn the_command_ends_if_the_holder_is_killed() {
    let server = stentor(&[]);
    let holding = start_script(&server, "--ttl=1h", "echo started; sleep 60; echo script");
    assert_eq!(interrupt(holding, Signal::KILL).out, "started\n");
}

#[test]
fn a_daemon_of_a_finished_command_is_left_alone() {
    let server = stentor(&[]);
    let dir = tempfile::tempdir().unwrap();
    let fifo = dir.path().join("fifo");
    let script = format!("mkfifo {0}; cat {0} & echo started", fifo.display());
    let holding = start_script(&server, "--ttl=1h", &script);

    queue(&server, "l/", 0);
    // Opening the pipe would block if the daemon were gone.
    std::thread::spawn(move || std::fs::write(fifo, "alive\n"));
    let run = holding.end();
    assert_eq!((run.code, run.out.as_str()), (0, "started\nalive\n"));
}

#[test]
fn observers_see_every_leader_in_order() {
    let server = stentor(&[]);
    let mut listening = start(&Tool::ours(), &server, "elect --listen e");
    let mut first = start(&Tool::ours(), &server, "elect e one");
    let first_key = queue(&server, "e/", 1).remove(0);
    assert_eq!(first.until("one\n"), format!("{first_key}\none\n"));
    listening.until(&format!("{first_key}\none\n"));

    let mut second = start(&Tool::ours(), &server, "elect e two");
    let second_key = queue(&server, "e/", 2).remove(1);
    assert_eq!(interrupt(first, Signal::TERM).code, 0);
    assert_eq!(second.until("two\n"), format!("{second_key}\ntwo\n"));
    assert_eq!(
        listening.until("two\n"),
        format!("{first_key}\none\n{second_key}\ntwo\n")
    );

    assert_eq!(interrupt(listening, Signal::INT).code, 0);
    assert_eq!(interrupt(second, Signal::INT).code, 0);
    queue(&server, "e/", 0);
}

/// Returns the complete output without numbers and texts that differ between runs.
fn shape(text: &str) -> String {
    let mut out = String::new();
    for word in text.split_inclusive([' ', ',', ':', '\n', '"']) {
        let content = word.trim_end_matches([' ', ',', ':', '\n', '"']);
        let varies = content.chars().any(|c| c.is_ascii_digit());
        out += if varies { "_" } else { content };
        out += &word[content.len()..];
    }
    out
}

/// Waits for a line of output, and returns its shape.
fn first_line(running: &mut Running) -> String {
    running.find_line("a line", |line| Some(shape(line)))
}

/// Holds a lock and releases it. Returns the shapes of the first line and of the whole output.
fn lock_output(tool: &Tool, server: &Server, format: &str) -> [String; 2] {
    let mut holding = start(tool, server, &format!("lock l -w {format}"));
    let first = first_line(&mut holding);
    [first, shape(&interrupt(holding, Signal::INT).out)]
}

/// Leads an election and observes it. Returns for both commands the shapes of the first line and of the whole output,
/// and the exit code.
fn election_output(tool: &Tool, server: &Server, format: &str) -> [(String, String, i32); 2] {
    let mut leading = start(tool, server, &format!("elect e proposal -w {format}"));
    let key = first_line(&mut leading);
    let mut listening = start(tool, server, &format!("elect -l e -w {format}"));
    let seen = first_line(&mut listening);

    let listened = interrupt(listening, Signal::INT);
    let led = interrupt(leading, Signal::INT);
    queue(server, "e/", 0);

    [
        (key, shape(&led.out), led.code),
        (seen, shape(&listened.out), listened.code),
    ]
}

/// Runs a failing command under a lock. Returns its result with the shape of its output.
fn command_output(tool: &Tool, server: &Server) -> Run {
    let script = "echo $ETCD_LOCK_KEY $ETCD_LOCK_REV; exit 3";
    let done = run_locked(tool, server, &["--", "sh", "-c", script]);
    Run {
        out: shape(&done.out),
        ..done
    }
}

#[test]
fn locks_interoperate_with_etcdctl() {
    if Release::since_or_skip(35).is_empty() {
        return;
    }

    let ours = Tool::ours();
    for server in each_server() {
        for theirs in available_etcdctls() {
            if theirs.version < 35 {
                continue;
            }

            let path = &theirs.path;
            for format in ["simple", "json", "fields"] {
                assert_eq!(
                    lock_output(&ours, &server, format),
                    lock_output(&theirs, &server, format),
                    "-w {format} compared with {path:?}"
                );
                assert_eq!(
                    election_output(&ours, &server, format),
                    election_output(&theirs, &server, format),
                    "-w {format} compared with {path:?}"
                );
            }

            assert_eq!(
                command_output(&ours, &server),
                command_output(&theirs, &server),
                "compared with {path:?}"
            );
        }
    }
}
