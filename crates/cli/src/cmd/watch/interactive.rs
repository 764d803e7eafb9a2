//! `watch -i`: reads watches and progress requests from standard input.

use std::ffi::OsString;
use std::io::BufRead as _;

use clap::{Args as _, FromArgMatches as _};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::Args;
use crate::cmd::txn::grammar::words;
use crate::failure::{Exit, Failure, Result};
use crate::flags::like_go;
use crate::session::Session;
use crate::usage::{Place, help_or_failure};

/// Parsed input line.
#[derive(Debug)]
enum Line {
    Watch(Box<Args>),
    Progress,
}

/// Reads lines while the watches run. The end of the input is an error, as in etcdctl.
pub(crate) async fn run(session: &Session, env: &[OsString]) -> Result<()> {
    let client = session.client_reporting_outages()?;
    let (send, mut lines) = mpsc::channel(1);
    std::thread::spawn(move || read_lines(&send));
    let mut watches = JoinSet::new();
    let mut progress: Vec<mpsc::Sender<()>> = Vec::new();
    loop {
        let text = tokio::select! {
            line = lines.recv() => line,
            Some(ended) = watches.join_next() => {
                ended.unwrap_or_else(|e| Err(Failure::error(e)))?;
                continue;
            }
        };
        let text = text.ok_or_else(|| Failure::input("error reading watch request line: EOF"))?;
        match read(&text, env)? {
            Ok(Line::Progress) => {
                progress.retain(|p| !p.is_closed());
                // Ignore errors: a watch with a full queue already has pending requests.
                for ask in &progress {
                    ask.try_send(()).ok();
                }
            }
            Ok(Line::Watch(args)) => {
                args.check_interactive()?;
                let watcher = args.watcher(env)?;
                let (asks, asked) = mpsc::channel(1);
                progress.push(asks);
                let client = client.clone();
                let session = session.clone();
                watches.spawn(async move { watcher.run(&client, &session, asked).await });
            }
            Err(rejection) => eprintln!("{rejection}"),
        }
    }
}

/// Sends each complete line. Drops an incomplete line at the end of the input.
fn read_lines(send: &mpsc::Sender<String>) {
    let mut input = std::io::stdin().lock();
    loop {
        let mut line = Vec::new();
        if input.read_until(b'\n', &mut line).is_err() || line.pop() != Some(b'\n') {
            return;
        }
        if send
            .blocking_send(String::from_utf8_lossy(&line).into_owned())
            .is_err()
        {
            return;
        }
    }
}

/// Parses a line. The inner error describes an invalid line, after which reading continues.
fn read(line: &str, env: &[OsString]) -> Result<Result<Line, String>> {
    let words = words(line)?;
    Ok(match words.first().and_then(|w| w.to_str()) {
        None => Err(format!(
            "Invalid command: {line} (watch and progress supported)"
        )),
        Some("progress") => Ok(Line::Progress),
        Some("watch") if words.len() < 2 && env.is_empty() => Err(format!(
            "Invalid command {line} (command type or key is not provided)"
        )),
        Some("watch") => Ok(Line::Watch(Box::new(parse(words)?))),
        Some(_) => Err(format!("Invalid command {line} (only support watch)")),
    })
}

fn parse(words: Vec<OsString>) -> Result<Args> {
    let command = like_go(Args::augment_args(clap::Command::new("watch")));
    let parsed = command
        .try_get_matches_from(words)
        .and_then(|m| Args::from_arg_matches(&m));
    parsed.map_err(|error| match help_or_failure(&error, &Place::default()) {
        Ok(()) => Failure::silent(Exit::BadArgs),
        Err(failure) => {
            // Keep only the first line of the message, because usage information doesn't help here.
            let message = failure
                .message
                .as_deref()
                .and_then(|m| m.lines().next())
                .unwrap_or_default();
            Failure::args(message)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_lines_are_parsed_like_etcdctl() {
        let none = [];
        assert!(matches!(read("progress", &none), Ok(Ok(Line::Progress))));
        assert!(matches!(
            read("watch 'a b' --rev 3 -- echo x", &none),
            Ok(Ok(Line::Watch(_)))
        ));
        let rejection = |line| read(line, &none).unwrap().unwrap_err();
        assert_eq!(
            rejection(""),
            "Invalid command:  (watch and progress supported)"
        );
        assert_eq!(rejection("foo"), "Invalid command foo (only support watch)");
        assert_eq!(
            rejection("watch"),
            "Invalid command watch (command type or key is not provided)"
        );
        assert_eq!(
            read("watch a --nope", &none).unwrap_err(),
            Failure::args("unknown flag: --nope")
        );
    }

    #[test]
    fn the_environment_names_keys_where_the_line_names_none() {
        let env = ["k".into(), "m".into()];
        let Ok(Ok(Line::Watch(args))) = read("watch", &env) else {
            panic!("no watch")
        };
        let watcher = args.watcher(&env).unwrap();
        assert_eq!(watcher.range, stentor_client::KeyRange::interval("k", "m"));
        let Ok(Ok(Line::Watch(args))) = read("watch other", &env) else {
            panic!("no watch")
        };
        assert_eq!(args.watcher(&env).unwrap_err().exit, Exit::BadArgs);
    }
}
