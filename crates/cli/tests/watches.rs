//! Tests of watches. They never end, so each test reads until an expected last event.

use stentor_harness::network::{Mode, Proxy};
use stentor_harness::process::{Run, Running, Server};

use crate::compare::{Ignored, normal};
use crate::harness::{Tool, available_etcdctls, etcd_or_skip, stentor};

fn history(server: &Server) {
    for args in [
        "put w 1",
        "put w 2",
        "put x <&>",
        "del w",
        "put w 3",
        "put zz end",
    ] {
        Tool::ours().ok(&server.address(), &args.split(' ').collect::<Vec<_>>());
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

#[test]
fn watch_output_matches_etcdctl() {
    let Some(server) = etcd_or_skip(&[]) else {
        return;
    };
    history(&server);
    let revision = "--rev=2";
    // The last line of the last event in each format.
    let cases: &[(&[&str], &str, u32)] = &[
        (&["watch", "w", "--prefix", revision], "3\n", 34),
        (&["watch", "w", "zzz", revision, "--prev-kv"], "end\n", 34),
        (&["watch", "w", revision, "--hex"], "\\x33\n", 34),
        (
            &["watch", "w", "zzz", revision, "-w", "fields"],
            "\"Value\" : \"end\"\n\"Lease\" : 0\n",
            34,
        ),
        (
            &["watch", "w", "zzz", revision, "-w", "fields", "--prev-kv"],
            "\"Value\" : \"end\"\n\"Lease\" : 0\n",
            34,
        ),
        (
            &["watch", "w", "zzz", revision, "-w", "fields", "--hex"],
            "\"Value\" : \"end\"\n\"Lease\" : 0000000000000000\n",
            37,
        ),
        (
            &["watch", "w", "zzz", revision, "-w", "protobuf", "--prev-kv"],
            "*\u{3}end",
            34,
        ),
        (&["watch", "w", "zzz", revision, "-w", "json"], "\n", 34),
        (
            &["watch", "w", "zzz", revision, "-w", "json", "--prev-kv"],
            "\n",
            34,
        ),
        (
            &[
                "watch",
                "w",
                "x",
                revision,
                "--",
                "sh",
                "-c",
                "env | grep ETCD_WATCH | sort; echo done-$ETCD_WATCH_VALUE",
            ],
            "done-\"3\"\n",
            34,
        ),
    ];
    for theirs in available_etcdctls() {
        for (args, last, since) in cases {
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
        let args = ["watch", revision];
        let ours = watched(&Tool::ours(), &server, &args, &env, "end\n");
        assert_eq!(
            ours,
            watched(&theirs, &server, &args, &env, "end\n"),
            "keys from the environment"
        );
    }
}

#[test]
fn interactive_input_is_parsed_like_etcdctl() {
    let Some(server) = etcd_or_skip(&[]) else {
        return;
    };
    history(&server);
    for theirs in available_etcdctls() {
        let talk = |tool: &Tool| {
            let mut watching = tool.start(&server.address(), &["watch", "-i"]);
            watching.say("watch w zzz --rev 2 --prev-kv");
            watching.until("end\n");
            watching.say("progress");
            watching.until("progress notify: 7\n");
            // etcdctl 3.4 and 3.5.1 don't support single quotes.
            let key = if theirs.version < 37 { "x" } else { "'x'" };
            watching.say(&format!("watch {key} --rev=2 -- echo \"an event\""));
            watching.until("an event\n")
        };
        assert_eq!(
            talk(&Tool::ours()),
            talk(&theirs),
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
            let run = |tool: &Tool| {
                normal(
                    tool,
                    &tool.run(&server.address(), &["watch", "-i"], lines),
                    server.port,
                    Ignored::Nothing,
                )
            };
            let (mut ours, mut expected) = (run(&Tool::ours()), run(&theirs));
            // etcdctl 3.4 has different messages in a different order.
            if theirs.version < 35 {
                (ours.err, expected.err) = (String::new(), String::new());
            }
            assert_eq!(ours, expected, "{lines:?} compared with {:?}", theirs.path);
        }
    }
}

#[test]
fn a_compacted_watch_names_the_remedy_which_survives_compaction() {
    for server in [Some(stentor(&[])), etcd_or_skip(&[])]
        .into_iter()
        .flatten()
    {
        follow_across_a_compaction(server);
    }
}

fn follow_across_a_compaction(server: Server) {
    let run =
        |line: &str| Tool::ours().run(&server.address(), &line.split(' ').collect::<Vec<_>>(), "");
    history(&server);
    let proxy = Proxy::start(&server.endpoint()).unwrap();
    let mut watch = Tool::ours().start(&proxy.endpoint(), &["watch", "--prefix", "--follow"]);
    let existing = "PUT\nw\n3\nPUT\nx\n<&>\nPUT\nzz\nend\n";
    assert_eq!(watch.until("end\n"), existing);
    proxy.set(Mode::Down);
    for line in ["put x 4", "del x", "put w last", "compaction 10"] {
        assert_eq!(run(line).code, 0);
    }
    proxy.set(Mode::Open);
    assert_eq!(
        watch.until("last\n"),
        format!("{existing}DELETE\nx\n\nPUT\nw\nlast\n")
    );
    watch.signal(stentor_harness::process::Signal::TERM);
    let warnings = watch.end().err;
    assert!(warnings.contains("gap after revision 7"), "{warnings}");

    let refused = run("watch w y --rev=8").err;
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
