//! Tests of watches. They never end, so each test reads until an expected last event.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use stentor_harness::network::{Mode, Proxy};
use stentor_harness::process::{Run, Running, Server};

use crate::compare::{Ignored, normal};
use crate::harness::{Tool, available_etcdctls, each_server, each_server_or_skip, words};

fn history(server: &Server) {
    for args in [
        "put w 1",
        "put w 2",
        "put x <&>",
        "del w",
        "put w 3",
        "put zz end",
    ] {
        Tool::ours().ok(&server.address(), &words(args));
    }
}

fn watched(tool: &Tool, server: &Server, args: &[&str], env: &[(&str, &str)], last: &str) -> Run {
    let out = Running::start(
        tool.command(&server.address(), args)
            .envs(env.iter().copied()),
    )
    .until(last);
    normal(
        tool,
        &Run {
            code: 0,
            out,
            err: String::new(),
        },
        server.port,
        Ignored::Nothing,
    )
}

const FROM_START: &str = "--rev=2";

/// The arguments of a watch, the end of its last event, and the oldest etcdctl with the same output.
const WATCHES: &[(&[&str], &str, u32)] = &[
    (&["watch", "w", "--prefix", FROM_START], "3\n", 34),
    (&["watch", "w", "zzz", FROM_START, "--prev-kv"], "end\n", 34),
    (&["watch", "w", FROM_START, "--hex"], "\\x33\n", 34),
    (
        &["watch", "w", "zzz", FROM_START, "-w", "fields"],
        "\"Value\" : \"end\"\n\"Lease\" : 0\n",
        34,
    ),
    (
        &["watch", "w", "zzz", FROM_START, "-w", "fields", "--prev-kv"],
        "\"Value\" : \"end\"\n\"Lease\" : 0\n",
        34,
    ),
    (
        &["watch", "w", "zzz", FROM_START, "-w", "fields", "--hex"],
        "\"Value\" : \"end\"\n\"Lease\" : 0000000000000000\n",
        37,
    ),
    (
        &[
            "watch",
            "w",
            "zzz",
            FROM_START,
            "-w",
            "protobuf",
            "--prev-kv",
        ],
        "*\u{3}end",
        34,
    ),
    (&["watch", "w", "zzz", FROM_START, "-w", "json"], "\n", 34),
    (
        &["watch", "w", "zzz", FROM_START, "-w", "json", "--prev-kv"],
        "\n",
        34,
    ),
    (
        &[
            "watch",
            "w",
            "x",
            FROM_START,
            "--",
            "sh",
            "-c",
            "env | grep ETCD_WATCH | sort; echo done-$ETCD_WATCH_VALUE",
        ],
        "done-\"3\"\n",
        34,
    ),
];

#[test]
fn watch_output_matches_etcdctl() {
    for server in each_server_or_skip() {
        history(&server);

        for theirs in available_etcdctls() {
            for (args, last, since) in WATCHES {
                if theirs.version >= *since {
                    let ours = watched(&Tool::ours(), &server, args, &[], last);
                    assert_eq!(
                        ours,
                        watched(&theirs, &server, args, &[], last),
                        "{args:?} compared with {:?}",
                        theirs.path
                    );
                }
            }

            let env = [
                ("ETCDCTL_WATCH_KEY", "w"),
                ("ETCDCTL_WATCH_RANGE_END", "zzz"),
            ];
            let args = ["watch", FROM_START];
            let ours = watched(&Tool::ours(), &server, &args, &env, "end\n");
            assert_eq!(
                ours,
                watched(&theirs, &server, &args, &env, "end\n"),
                "keys from the environment"
            );
        }
    }
}

/// Types two watches and a progress request into `watch -i`, and returns the output. The second watch is of `key`.
fn type_watches(tool: &Tool, server: &Server, key: &str) -> String {
    let mut watching = tool.start(&server.address(), &["watch", "-i"]);
    watching.say("watch w zzz --rev 2 --prev-kv");
    watching.until("end\n");

    watching.say("progress");
    watching.until("progress notify: 7\n");

    watching.say(&format!("watch {key} --rev=2 -- echo \"an event\""));
    watching.until("an event\n")
}

/// Runs `watch -i` with this input, and normalizes its result.
fn run_interactively(tool: &Tool, server: &Server, input: &str) -> Run {
    let run = tool.run(&server.address(), &["watch", "-i"], input);
    normal(tool, &run, server.port, Ignored::Nothing)
}

#[test]
fn interactive_input_is_parsed_like_etcdctl() {
    for server in each_server_or_skip() {
        history(&server);
        for theirs in available_etcdctls() {
            // etcdctl 3.4 and 3.5.1 don't support single quotes.
            let key = if theirs.version < 37 { "x" } else { "'x'" };
            assert_eq!(
                type_watches(&Tool::ours(), &server, key),
                type_watches(&theirs, &server, key),
                "compared with {:?}",
                theirs.path
            );

            for lines in [
                "w\n",
                "watch\n",
                "\n",
                "progress\n",
                "watch w --nope\n",
                "watch w --prefix --rev zz\n",
            ] {
                let mut ours = run_interactively(&Tool::ours(), &server, lines);
                let mut expected = run_interactively(&theirs, &server, lines);
                // etcdctl 3.4 has different messages in a different order.
                if theirs.version < 35 {
                    ours.err.clear();
                    expected.err.clear();
                }
                assert_eq!(ours, expected, "{lines:?} compared with {:?}", theirs.path);
            }
        }
    }
}

#[test]
fn a_compacted_watch_names_the_remedy_which_survives_compaction() {
    for server in each_server() {
        follow_across_a_compaction(server);
    }
}

fn follow_across_a_compaction(server: Server) {
    history(&server);
    let proxy = Proxy::start(&server.endpoint()).unwrap();
    let mut watch = Tool::ours().start(&proxy.endpoint(), &["watch", "--prefix", "--follow"]);
    let existing = "PUT\nw\n3\nPUT\nx\n<&>\nPUT\nzz\nend\n";
    assert_eq!(watch.until("end\n"), existing);

    proxy.set(Mode::Down);
    for line in ["put x 4", "del x", "put w last", "compaction 10"] {
        Tool::ours().ok(&server.address(), &words(line));
    }
    proxy.set(Mode::Open);

    assert_eq!(
        watch.until("last\n"),
        format!("{existing}DELETE\nx\n\nPUT\nw\nlast\n")
    );
    watch.signal(stentor_harness::process::Signal::TERM);
    let warnings = watch.end().err;
    assert!(warnings.contains("gap after revision 7"), "{warnings}");

    let compacted = words("watch w y --rev=8");
    let refused = Tool::ours().run(&server.address(), &compacted, "").err;
    assert!(
        refused.contains("History before revision 10 is compacted. Add --follow"),
        "{refused}"
    );
    let mut remedy = Tool::ours().start(
        &server.address(),
        &["watch", "w", "y", "--rev=8", "--follow"],
    );
    assert!(remedy.until("last\n").ends_with("PUT\nw\nlast\n"));
}

#[cfg(target_os = "linux")]
#[test]
fn sigterm_ends_the_first_process_of_a_container() {
    let in_container = |program: &std::path::Path| {
        let mut unshare = std::process::Command::new("unshare");
        unshare.args(["--user", "--pid", "--fork", "--kill-child"]);
        unshare.arg(program);
        unshare
    };
    let trial = in_container("true".as_ref()).output().unwrap();
    if !trial.status.success() {
        return stentor_harness::skip(String::from_utf8_lossy(&trial.stderr).trim());
    }

    let server = crate::harness::stentor(&[]);
    history(&server);
    let mut command = in_container(stentor_harness::programs::stentorctl());
    command.args(["--endpoints", &server.address(), "watch", "zz", FROM_START]);
    let mut watch = Running::start(&mut command);
    watch.until("end\n");

    let mut kill = std::process::Command::new("sh");
    kill.args(["-c", "kill $(cat /proc/$0/task/$0/children)"]);
    assert!(kill.arg(watch.id().to_string()).status().unwrap().success());
    assert_eq!(watch.end().code, 143);
}

#[test]
fn a_watch_says_that_the_member_has_no_room_for_its_stream() {
    let server = crate::harness::stentor(&["--memory-bytes=10000"]);
    let mut command = Tool::ours().command(&server.address(), &["watch", "k"]);
    let mut watch = command.stderr(Stdio::piped()).spawn().unwrap();

    let mut lines = BufReader::new(watch.stderr.take().unwrap()).lines();
    let first = lines.next().unwrap().unwrap();
    watch.kill().unwrap();
    watch.wait().unwrap();
    assert!(first.contains("too many requests"), "{first}");
}
