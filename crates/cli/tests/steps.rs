//! Runs the same sequence of commands with etcdctl and stentorctl, on a new server each.

use std::path::Path;

use stentor_harness::process::{Run, Server};
use stentor_harness::programs::{self, Release};

use crate::compare::{Ignored, normal};
use crate::harness::{Tool, available_etcdctls, start};

/// Gives both Stentor servers the same ids. Unlike etcd, a lone Stentor chooses them at random.
const FIXED_IDS: &[&str] = &["--cluster-id=0xc1", "--member-id=0xa1"];

/// Command to run.
pub(crate) struct CommandStep {
    args: &'static str,
    input: &'static str,
    /// The oldest etcdctl version with the same behaviour as `stentorctl`.
    since: u32,
}

pub(crate) const fn step(args: &'static str) -> CommandStep {
    CommandStep {
        args,
        input: "",
        since: 34,
    }
}

pub(crate) const fn since(since: u32, args: &'static str) -> CommandStep {
    CommandStep {
        args,
        input: "",
        since,
    }
}

pub(crate) const fn with_input(args: &'static str, input: &'static str) -> CommandStep {
    CommandStep {
        args,
        input,
        since: 34,
    }
}

/// Splits a line into words. `''` stands for an empty word, `{id}` for the last granted lease or added member.
fn words(line: &str, id: &str) -> Vec<String> {
    line.split(' ')
        .map(|w| {
            if w == "''" {
                String::new()
            } else {
                w.replace("{id}", id)
            }
        })
        .collect()
}

/// Runs all steps on two new servers, one per tool, and compares the results.
pub(crate) fn compare(steps: &[CommandStep]) {
    compare_but(Ignored::Nothing, steps);
}

fn compare_but(leave: Ignored, steps: &[CommandStep]) {
    let Some(newest) = Release::newest_or_skip() else {
        return;
    };

    for theirs in available_etcdctls() {
        compare_on(&newest.etcd, &[], &theirs, leave, steps);
        if theirs.version == newest.number {
            compare_on(programs::stentor(), FIXED_IDS, &theirs, leave, steps);
        }
    }
}

fn compare_on(binary: &Path, flags: &[&str], theirs: &Tool, leave: Ignored, steps: &[CommandStep]) {
    let mut our_side = ToolServer::start(binary, flags, leave);
    let mut their_side = ToolServer::start(binary, flags, leave);

    for step in steps {
        let ours = our_side.run(&Tool::ours(), step);
        // Run the step with `stentorctl` on both servers, so that their histories stay equal.
        if theirs.version < step.since {
            their_side.run(&Tool::ours(), step);
            continue;
        }

        let expected = their_side.run(theirs, step);
        assert_eq!(
            ours, expected,
            "`{}` with {:?} on {binary:?}, left is ours",
            step.args, theirs.path
        );
    }
}

/// The server of one of the compared tools.
struct ToolServer {
    server: Server,
    /// The id of the last lease or member that a step has created.
    id: String,
    leave: Ignored,
}

impl ToolServer {
    fn start(binary: &Path, flags: &[&str], leave: Ignored) -> ToolServer {
        ToolServer {
            server: start(binary, flags),
            id: String::new(),
            leave,
        }
    }

    /// Runs a step, and returns its output without what differs between servers.
    fn run(&mut self, tool: &Tool, step: &CommandStep) -> Run {
        let words = words(step.args, &self.id);
        let args: Vec<&str> = words.iter().map(String::as_str).collect();
        let address = self.server.address();
        let mut run = tool.run(&address, &args, step.input);

        // Stentor chooses the ids of leases at random. A small one would shorten the messages in protobuf output.
        while let Some(id) = granted(&run.out).filter(|id| id.starts_with("00")) {
            assert_eq!(tool.run(&address, &["lease", "revoke", &id], "").code, 0);
            run = tool.run(&address, &args, step.input);
        }

        if let Some(new) = granted(&run.out).or_else(|| added(&run.out)) {
            self.id = new;
        }
        run.out = mask_id(&run.out, &self.id);
        run.err = mask_id(&run.err, &self.id);
        normal(tool, &run, self.server.port, self.leave)
    }
}

/// Returns the id of a granted lease from `simple` output.
pub(crate) fn granted(out: &str) -> Option<String> {
    let (_, rest) = out.split_once("lease ")?;
    let (id, rest) = rest.split_once(' ')?;
    rest.starts_with("granted with TTL(").then(|| id.to_owned())
}

/// Returns the id of an added member from `simple` or JSON output.
pub(crate) fn added(out: &str) -> Option<String> {
    if let Some((_, rest)) = out.split_once("\"member\":{\"ID\":") {
        let id: u64 = rest.split(',').next()?.parse().ok()?;
        return Some(format!("{id:x}"));
    }
    let (id, rest) = out.strip_prefix("Member ")?.trim_start().split_once(' ')?;
    rest.starts_with("added ").then(|| id.to_owned())
}

/// Replaces the id of the lease or member, which differs between servers.
fn mask_id(out: &str, id: &str) -> String {
    let Ok(number) = u64::from_str_radix(id, 16) else {
        return out.to_owned();
    };

    // In protobuf output, the id is a varint of nine or ten bytes.
    let mut varint = Vec::new();
    let mut left = number;
    while left > 0 {
        varint.push((left & 0x7f) as u8 | if left > 0x7f { 0x80 } else { 0 });
        left >>= 7;
    }
    let varint = varint.escape_ascii().to_string();

    // Both tools pad a member's id to 16 characters.
    let out = out.replace(&format!("Member {id:>16} "), "Member <id> ");
    out.replace(id, "<id>")
        .replace(&number.to_string(), "<id>")
        .replace(&varint, "<id>")
}

macro_rules! formats {
    ($name:ident: $($line:literal),* $(,)?) => {
        const $name: &[CommandStep] = &[
            $(step($line), step(concat!($line, " -w json")), step(concat!($line, " -w fields")),
              step(concat!($line, " -w protobuf")), step(concat!($line, " --hex")),
              since(37, concat!($line, " --hex -w fields")), step(concat!($line, " --hex -w json")),)*
        ];
    };
}

formats!(KV:
    "put a 1", "put a 2 --prev-kv", "get a", "get a --keys-only", "get nokey", "put b 2", "put c <&>",
    "get a c", "get '' --prefix", "get '' --from-key", "get b --from-key", "get a --rev 3", "get a --prefix --limit 1",
    "get '' --prefix --order DESCEND", "get '' --prefix --order ascend --sort-by modify",
    "get '' --prefix --sort-by VERSION --order DESCEND", "get '' --prefix --sort-by CREATE",
    "get '' --prefix --sort-by VALUE --order ASCEND", "get a --consistency s", "get a --limit=-1",
    "put d e --ignore-lease=false", "put a --ignore-value", "put a x --ignore-lease", "del nokey", "del b --prev-kv",
    "del a --prefix --prev-kv=true", "put unicode é\u{301}\u{200b}\u{7}\"\\",
    "get unicode",
);

#[test]
fn key_output_matches_etcdctl() {
    compare(KV);

    compare(&[
        step("put a 1"),
        with_input("put fromstdin", "two\nlines\n"),
        step("get fromstdin -w json"),
        step("put -- -dash -value"),
        step("get -- -dash"),
        step("get a --print-value-only"),
        step("get a --keys-only --print-value-only"),
        since(35, "get a --count-only -w fields"),
        since(35, "get '' --prefix --count-only -w fields"),
        step("del '' --from-key"),
        since(37, "put k v"),
        since(
            37,
            "get '' --prefix --min-mod-rev 2 --max-mod-rev 100 -w json",
        ),
        since(37, "get '' --prefix --min-create-rev 2 --max-create-rev=3"),
        since(37, "get '' --prefix --stream -w json"),
        since(37, "get '' --prefix --stream --keys-only -w fields"),
        since(37, "del a z --range"),
        since(37, "del a z"),
        step("put a 1"),
        step("compaction 3"),
        step("compaction 4 -w json"),
        step("compaction --physical 5 -w fields"),
    ]);
}

#[test]
fn errors_match_etcdctl() {
    compare(&[
        step("put a 1"),
        step("put a 2"),
        step("put a 3"),
        step("compaction 4"),
        step("put"),
        step("put a"),
        step("put a b --ignore-value"),
        step("put x1 --ignore-value"),
        step("put a b --lease=zz"),
        step("put a b --lease=12"),
        step("put a b --lease=ffffffffffffffffff"),
        step("put a b --ignore-lease --lease 12"),
        step("put '' b"),
        step("get"),
        step("get ''"),
        step("get --prefix"),
        step("get a --prefix --from-key"),
        step("get a b --prefix"),
        step("get a b --from-key"),
        step("get a --order=foo"),
        step("get a --sort-by foo"),
        step("get a --consistency x"),
        step("get a --rev 100000"),
        step("get a --rev 2"),
        since(35, "get a --count-only"),
        since(35, "get a --count-only -w json"),
        since(35, "get a --count-only --keys-only -w fields"),
        step("get a --print-value-only -w json"),
        step("get a -w foo"),
        since(35, "get a -w table"),
        since(37, "get --nope a"),
        since(37, "get -x a"),
        since(37, "get a --rev abc"),
        since(37, "get a --command-timeout=1"),
        since(37, "nope"),
        step("del"),
        step("del a b --prefix"),
        step("del a b --from-key"),
        step("del a --prefix --from-key"),
        step("del a b c"),
        step("compaction"),
        step("compaction x"),
        step("compaction 1 2"),
        step("compaction 1000000"),
        step("compaction 2"),
        step("compaction -- -5"),
        step("lease grant"),
        step("lease grant x"),
        step("lease grant 1 2"),
        step("lease grant 99999999999"),
        step("lease revoke"),
        step("lease revoke zz"),
        step("lease revoke 1234"),
        step("lease timetolive"),
        step("lease timetolive zz"),
        step("lease keep-alive"),
        step("lease keep-alive zz"),
        step("lease keep-alive --once 1234"),
        step("watch"),
        step("watch b a"),
        step("watch a --rev 2"),
        step("watch a --prefix --rev 2"),
        since(37, "watch a --rev 2 -w fields"),
        step("watch a --rev 2 -w json"),
        step("txn foo"),
        step("txn"),
        since(37, "snapshot save"),
        since(37, "snapshot save /nonexistent/x"),
        step("alarm list x"),
        step("alarm disarm x"),
        step("check perf --load q"),
        step("check datascale --load q"),
        since(35, "lock"),
        step("elect"),
        step("elect e"),
        step("elect e p -l"),
        step("elect e p q"),
        step("lock l -w table"),
        step("endpoint hashkv --rev 2"),
        step("endpoint hashkv --rev 2000"),
        step("endpoint status -w protobuf"),
        step("make-mirror"),
        step("make-mirror 127.0.0.1:1 127.0.0.1:2"),
        step("make-mirror 127.0.0.1:1 --dest-prefix a --no-dest-prefix"),
        since(37, "make-mirror 127.0.0.1:1 --max-txn-ops=-1"),
    ]);
}

/// Inputs for `txn`.
const TXNS: &[&str] = &[
    "mod(\"a\") > \"0\"\n\nput a \"x y\"\nget a\nget a --keys-only\ndel zz\nput a3 4\nget \"\" --prefix\n\nput b 1\nget b\n\n",
    "\n\n\n",
    "\nput k v --prev-kv\nput a 5 --prev-kv\ndel k3 --prev-kv\n\n\n",
    "  mod(\"a\")   >   \"0\"  \n\n  get   a  \n\n\n",
    "value(\"a\") < \"zz\"\nval(\"a\") != \"0\"\n\nget a\n\n\n",
    "version(\"a\") = \"0\"\nver(\"a\") = \"0\"\n\nget a\n\ndel a --prefix\n\n",
    "c(\"a\") > \"0\"\ncreate(\"a\") < \"1000\"\nm(\"a\") > \"0\"\n\n\n\n",
    "mod(\"a\") > \"0\" # comment\n\nput q \"a\\nb\"\nget q\nput q2 \"\\x41é\"\nget q2\nput q3 \"say \\\"hi\\\"\"\nput q4 `raw\\n`\n\n\n",
    "mod(\"a b\") > \"0\"\n\n\nput \"k k\" 'it is'\nget \"k k\"\nput p2 a'b'c\nput p3 a\"bc\"d\nput p4 ''\nput p5 \"\"\n\n",
    "\nput -- -k -v\nget -- -k\n\n\n",
    "\nput a 1\nput a 2\n\n\n",
    "foo\n\n\n",
    "mod(a) > \"0\"\n\n\n\n",
    "mod(\"a\") > 0\n\n\n\n",
    "mod(\"a\")>\"0\"\n\n\n\n",
    "val('a') = 'x'\n\n\n\n",
    "zod(\"a\") > \"0\"\n\n\n\n",
    "mod(\"a\") > \"zz\"\n\n\n\n",
    "\nput\n\n\n",
    "\ndel\n\n\n",
    "\n\nput x y",
    "mod(\"a\") > \"0\"",
];

#[test]
fn transaction_output_matches_etcdctl() {
    let mut steps = vec![step("put b 0")];
    for input in TXNS {
        // etcdctl 3.4 and 3.5.1 don't support single quotes, and 3.4 uses other JSON field names for responses.
        let plain = if input.contains('\'') { 37 } else { 34 };
        let forms = [
            ("txn", plain),
            ("txn -w json", plain.max(35)),
            ("txn -w protobuf", plain),
            ("txn --hex", plain),
            ("txn -w fields", plain),
        ];
        steps.extend(forms.map(|(args, since)| CommandStep { args, input, since }));
    }

    steps.push(CommandStep {
        since: 35,
        ..with_input("txn -i", TXNS[0])
    });
    compare(&steps);
}

#[test]
fn lease_output_matches_etcdctl() {
    compare(&[
        step("lease list -w json"),
        step("lease list"),
        step("lease grant 1000"),
        step("put lk v --lease {id}"),
        step("get lk -w json"),
        step("get lk -w fields"),
        step("get lk -w protobuf"),
        since(37, "get lk --hex -w fields"),
        step("put lk v --lease {id} --prev-kv -w json"),
        step("lease list"),
        step("lease list -w json"),
        step("lease list -w fields"),
        step("lease list -w protobuf"),
        since(37, "lease list --hex -w fields"),
        step("lease keep-alive --once {id}"),
        step("lease keep-alive --once {id} -w json"),
        step("lease keep-alive --once {id} -w fields"),
        step("lease keep-alive --once {id} -w protobuf"),
        step("lease timetolive 123"),
        step("lease timetolive 123 --keys -w json"),
        step("lease timetolive 123 -w fields"),
        step("lease keep-alive 1234"),
        step("lease keep-alive 1234 -w json"),
        step("lease revoke {id}"),
        step("get lk"),
        step("lease grant 1000"),
        step("lease revoke {id} -w json"),
        step("lease grant 1000"),
        step("lease revoke {id} -w fields"),
        step("lease grant 0"),
        since(35, "lease list -w table"),
    ]);
}

#[test]
fn member_output_matches_etcdctl() {
    compare_but(
        Ignored::Order,
        &[
            since(36, "member add d --learner --peer-urls=http://127.0.0.1:1"),
            step("member list"),
            since(36, "member add e --learner --peer-urls=http://127.0.0.1:2"),
            step("member add e --peer-urls=nonsense"),
            step("member add e --peer-urls=http://127.0.0.1"),
            step("member update {id} --peer-urls=http://127.0.0.1:2,https://127.0.0.1:3/path"),
            step("member promote {id}"),
            since(36, "move-leader {id}"),
            step("member update {id} --peer-urls=http://127.0.0.1:3,http://127.0.0.1:4"),
            step("member update {id} --peer-urls=http://127.0.0.1:3 -w json"),
            since(
                37,
                "member update {id} --peer-urls=http://127.0.0.1:3 -w json --hex",
            ),
            step("member list"),
            step("member remove {id}"),
            step("member remove {id}"),
            step("member update {id} --peer-urls=http://127.0.0.1:3"),
            step("member promote {id}"),
            step("member add d --learner --peer-urls=http://127.0.0.1:5 -w json"),
            step("member remove {id} -w json"),
            step("member add"),
            step("member add d"),
            step("member add d HTTP://127.0.0.1:1 http://127.0.0.1:2"),
            step("member remove"),
            step("member remove zz"),
            step("member remove 1 2"),
            step("member update"),
            step("member update 1"),
            step("member update 1ffffffffffffffff --peer-urls=http://127.0.0.1:3"),
            step("member promote"),
            step("move-leader"),
            step("move-leader zz"),
            since(36, "move-leader 1"),
        ],
    );
}
