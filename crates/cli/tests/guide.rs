//! Runs the commands of the guides to agents, authentication and history, and compares their output with the guides.

use std::collections::HashMap;
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use rustix::process::{Pid, kill_process_group};
use stentor_harness::process::{Server, Signal, TIMEOUT, to_text};

use crate::harness::{Tool, etcd_or_skip, stentor};
use crate::history::without_times;

const AGENTS: &str = include_str!("../../../docs/guides/agents.md");
const AUTHENTICATION: &str = include_str!("../../../docs/guides/authentication.md");
const HISTORY: &str = include_str!("../../../docs/guides/history.md");

/// Certificates that the guide to authentication assumes.
const CERTIFICATES: &str = "stentorctl cert ca --members m1";

/// Changes that the guide to history assumes. The first three are older than ten minutes.
const CONFIGURATION: &str = r#"
stentorctl put /app/db '{"host":"db1","pool":{"size":20,"timeout":"5s"}}' &&
stentorctl put /app/features 'search,checkout' &&
stentorctl put /app/name shop &&
stentorctl put /app/db '{"host":"db1","pool":{"size":2,"timeout":"5s"}}' &&
stentorctl del /app/features &&
stentorctl put /app/debug true"#;

/// A command of a guide.
#[derive(Debug, Default)]
struct Example {
    command: String,
    output: String,
}

/// Returns the commands in `console` blocks, with their output.
fn examples(guide: &str) -> Vec<Example> {
    let mut examples: Vec<Example> = Vec::new();
    for block in guide.split("```console\n").skip(1) {
        let (block, _) = block.split_once("```").expect("an end of the block");
        let indent = block.len() - block.trim_start_matches(' ').len();
        let lines = block
            .lines()
            .map(|line| line.get(indent..).unwrap_or_default());

        let mut continued = false;
        for line in lines {
            match (line.strip_prefix("$ "), examples.last_mut()) {
                (Some(command), _) => examples.push(Example {
                    command: command.to_owned(),
                    ..Example::default()
                }),
                (None, Some(example)) if continued => example.command += &format!("\n{line}"),
                // Passwords are read from a file here, without prompts.
                (None, _) if line.starts_with("Password") && line.ends_with(':') => {}
                (None, _) if line.starts_with("Type password") => {}
                (None, Some(example)) => example.output += &format!("{line}\n"),
                (None, None) => panic!("output without a command: {line}"),
            }
            continued = line.ends_with('\\');
        }

        // The last line is the indentation of the end.
        if indent > 0
            && let Some(example) = examples.last_mut()
        {
            example.output.pop();
        }
    }
    examples
}

/// Returns the passwords that a command asks for, one per line.
fn passwords(command: &str, known: &mut HashMap<String, String>) -> String {
    let words: Vec<&str> = command.split_whitespace().collect();
    let mut input = match word_after(&words, &["--user"]) {
        Some(user) => format!("{}\n", known[&user]),
        None => String::new(),
    };

    let added = word_after(&words, &["user", "add"]);
    let changed = added.or_else(|| word_after(&words, &["user", "passwd"]));
    if let Some(user) = changed
        && !words.contains(&"--no-password")
    {
        let password = format!("password {} of {user}", known.len());
        input += &format!("{password}\n{password}\n");
        known.insert(user, password);
    }
    input
}

/// Returns the word that follows a phrase.
fn word_after(words: &[&str], phrase: &[&str]) -> Option<String> {
    let at = words
        .windows(phrase.len())
        .position(|found| found == phrase)?;
    words.get(at + phrase.len()).map(|word| (*word).to_owned())
}

/// Returns a shell for a command, in which `stentorctl` reaches the server.
pub(crate) fn shell(command: &str, server: &Server) -> Command {
    let tools = Tool::ours()
        .path
        .parent()
        .expect("a directory")
        .display()
        .to_string();
    let path = std::env::var("PATH").unwrap_or_default();
    let mut shell = Command::new("sh");
    shell
        .args(["-c", &format!("exec 2>&1\n{command}")])
        .current_dir(server.path(""))
        .env("PATH", format!("{tools}:{path}"))
        .envs([
            ("ETCDCTL_ENDPOINTS", server.address().as_str()),
            ("ETCDCTL_COMMAND_TIMEOUT", "60s"),
        ]);
    shell
}

/// Runs a command in a shell. Returns its output.
fn run(command: &str, input: &str, server: &Server) -> String {
    let mut child = shell(command, server)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).ok();
    let output = child.wait_with_output().unwrap();
    let text = to_text(&output.stdout);
    assert_eq!(
        output.status.success(),
        !text.contains("Error:"),
        "{command}: {text}"
    );
    text
}

/// Cuts an output off before a revision or a date.
fn constant_part(output: &str) -> &str {
    &output[..output
        .find("AuthRevision")
        .or_else(|| output.find("valid until"))
        .unwrap_or(output.len())]
}

/// `passwd` is the form of the command `user passwd` that this server needs.
fn run_authentication_guide(mut server: Server, passwd: &str) {
    run(CERTIFICATES, "", &server);

    let mut known = HashMap::new();
    let mut compared = 0;
    for Example { command, output } in examples(AUTHENTICATION) {
        if let Some(flags) = command.strip_prefix("stentor ... ") {
            // The flags name files in the directory of the commands.
            server.wrapper = vec![
                "env".to_owned(),
                format!("--chdir={}", server.path("").display()),
            ];
            server.flags.extend(flags.split(' ').map(str::to_owned));
            server.https |= flags.contains("--cert-file");
            server.restart().unwrap();
            continue;
        }

        let input = passwords(&command, &mut known);
        let shown = run(&command.replace("user passwd", passwd), &input, &server);
        if command.starts_with("stentorctl") {
            assert_eq!(constant_part(&shown), constant_part(&output), "{command}");
            compared += 1;
        }
    }

    assert!(compared >= 15, "the guide has only {compared} commands");
}

#[test]
fn the_authentication_guide_works_with_etcd() {
    if let Some(server) = etcd_or_skip(&[]) {
        run_authentication_guide(server, "user passwd --keep-streams");
    }
}

#[test]
fn the_authentication_guide_works_with_stentor() {
    run_authentication_guide(stentor(&[]), "user passwd");
}

#[test]
fn the_history_guide_works() {
    let server = stentor(&[]);
    run(CONFIGURATION, "", &server);

    let examples = examples(HISTORY);
    assert!(
        examples.len() >= 5,
        "the guide has only {} commands",
        examples.len()
    );

    for Example { command, output } in examples {
        let command = command
            .replace(" 10m", " 4")
            .replace("restore-keys", "restore-keys --yes");
        let command = command.replace("undo", "undo --yes");
        let shown = run(&command, "", &server);

        let output: String = output
            .split_inclusive('\n')
            .filter(|line| !line.contains("[y/N]"))
            .collect();
        assert_eq!(without_times(&shown), without_times(&output), "{command}");
    }
}

/// A script and all processes that it starts.
struct ScriptProcess(Child);

impl ScriptProcess {
    fn start(script: &str, server: &Server) -> ScriptProcess {
        let mut shell = shell(script, server);
        shell.stdin(Stdio::null()).stdout(Stdio::null());
        ScriptProcess(shell.process_group(0).spawn().unwrap())
    }

    fn signal(&self, signal: Signal) -> rustix::io::Result<()> {
        kill_process_group(Pid::from_child(&self.0), signal)
    }
}

impl Drop for ScriptProcess {
    fn drop(&mut self) {
        // Both fail only if the agent has already ended.
        let _ = self.signal(Signal::KILL);
        let _ = self.0.wait();
    }
}

/// Repeats a command until its output contains `text`, and returns that output.
fn until_shown(command: &str, text: &str, server: &Server) -> String {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let shown = run(command, "", server);
        if shown.contains(text) {
            return shown;
        }
        assert!(Instant::now() < deadline, "no {text:?} in {shown}");
    }
}

#[test]
fn a_frozen_agent_was_sent_a_revision_but_has_not_applied_it() {
    let mut blocks = AGENTS
        .split("```")
        .filter_map(|block| block.strip_prefix("sh\n"));
    // The lease must not expire while the agent is frozen, however slow the test is.
    let script = blocks.next().unwrap().replace(" lock ", " lock --ttl=1h ");
    let query = blocks.next().unwrap();

    let server = stentor(&[]);
    let agent = ScriptProcess::start(&script, &server);
    until_shown(&format!("revision=1; {query}"), "17 applied", &server);
    until_shown("stentorctl watchers /task/", "matching 1;", &server);

    agent.signal(Signal::STOP).unwrap();
    let put = run("stentorctl put /task/17/logs rotate -w json", "", &server);
    let put: serde_json::Value = serde_json::from_str(&put).unwrap();
    let query = format!("revision={}; {query}", put["header"]["revision"]);
    let watchers = until_shown("stentorctl watchers", "all events sent", &server);
    assert!(watchers.contains("Synced means sent"), "{watchers}");
    assert_eq!(run(&query, "", &server), "17 behind\n");

    agent.signal(Signal::CONT).unwrap();
    until_shown(&query, "17 applied", &server);

    drop(agent);
    let expire = "stentorctl lease revoke $(stentorctl lease list | tail -n 1)";
    run(expire, "", &server);
    assert_eq!(run(&query, "", &server), "");
}
