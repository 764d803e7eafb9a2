//! Runs the examples of docs/guides/http-json.md with curl.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use crate::harness::TestMember;

const GUIDE: &str = include_str!("../../../../docs/guides/http-json.md");

/// Address of the server in the guide.
const ADDRESS: &str = "127.0.0.1:2379";

/// Replaces long numbers, which are ids.
fn without_ids(line: &str) -> String {
    let mut masked = String::new();
    for part in line.split_inclusive(|c: char| !c.is_ascii_digit()) {
        let digits = part.trim_end_matches(|c: char| !c.is_ascii_digit());
        masked.push_str(if digits.len() > 14 { "ID" } else { digits });
        masked.push_str(&part[digits.len()..]);
    }
    masked
}

/// Returns the commands of the guide with their expected output.
fn examples() -> Vec<(String, Vec<&'static str>)> {
    let mut examples: Vec<(String, Vec<_>)> = Vec::new();
    for block in GUIDE.split("```console\n").skip(1) {
        for line in block.split("```").next().unwrap().lines() {
            match (line.strip_prefix("$ "), examples.last_mut()) {
                (Some(command), _) => examples.push((command.to_owned(), Vec::new())),
                (None, Some((command, output))) if output.is_empty() && command.ends_with('\\') => {
                    command.push('\n');
                    command.push_str(line);
                }
                (None, Some((_, output))) => output.push(line),
                (None, None) => panic!("{line:?} belongs to no command"),
            }
        }
    }
    examples
}

/// Runs a command until it has written the expected lines. Streams don't end by themselves.
fn run(command: &str, expected: &[&str]) {
    let mut shell = Command::new("bash")
        .args(["-c", command])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();

    let mut lines = BufReader::new(shell.stdout.take().unwrap()).lines();
    for expected in expected {
        let line = lines
            .next()
            .unwrap_or_else(|| panic!("{command} ended before {expected:?}"))
            .unwrap();
        match expected.strip_suffix("...") {
            Some(start) => assert!(line.starts_with(start), "{command}: {line}"),
            None => assert_eq!(without_ids(&line), without_ids(expected), "{command}"),
        }
    }

    // The command may have ended.
    let _ = shell.kill();
    shell.wait().unwrap();
}

#[tokio::test]
async fn the_examples_of_the_guide_work() {
    if Command::new("curl").arg("--version").output().is_err() {
        return stentor_harness::skip("curl is not installed");
    }
    let server = TestMember::start_on_tcp(&[]).await;
    let address = server.tcp_address().to_string();
    let examples = examples();
    assert!(examples.len() >= 10, "{} examples", examples.len());
    for (command, expected) in examples {
        let command = command.replace(ADDRESS, &address);
        tokio::task::spawn_blocking(move || run(&command, &expected))
            .await
            .unwrap();
    }
    server.stop().await;
}
