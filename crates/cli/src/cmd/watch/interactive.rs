//! `watch -i`: reads watches and progress requests from standard input.

use std::ffi::OsString;
use std::io;

use clap::{Args as _, FromArgMatches as _};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::WatchArgs;
use crate::cmd::txn::grammar::words;
use crate::failure::{CliFailure, Exit, Result};
use crate::flags::like_go;
use crate::session::Session;
use crate::usage::{CommandPath, help_or_failure};

/// Parsed input line.
#[derive(Debug)]
enum InputLine {
    Watch(Box<WatchArgs>),
    Progress,
}

/// Reads lines while the watches run. The end of the input is an error, as in etcdctl.
pub(crate) async fn run(session: &Session, env_keys: &[OsString]) -> Result<()> {
    let client = session.client_reporting_outages()?;
    let (line_sender, mut lines) = mpsc::channel(1);
    std::thread::spawn(move || read_lines(&line_sender));

    let mut watches = JoinSet::new();
    let mut progress_senders: Vec<mpsc::Sender<()>> = Vec::new();
    loop {
        let text = tokio::select! {
            line = lines.recv() => line,
            Some(joined) = watches.join_next() => {
                joined.unwrap_or_else(|error| Err(CliFailure::error(error)))?;
                continue;
            }
        };
        let text = text
            .unwrap_or_else(|| Err(io::Error::other("EOF")))
            .map_err(|error| {
                CliFailure::input(format!("error reading watch request line: {error}"))
            })?;

        match parse_line(text.trim_end_matches(['\r', '\n']), env_keys)? {
            Ok(InputLine::Progress) => {
                progress_senders.retain(|sender| !sender.is_closed());
                // Ignore errors: a watch with a full queue already has pending requests.
                for sender in &progress_senders {
                    sender.try_send(()).ok();
                }
            }
            Ok(InputLine::Watch(args)) => {
                args.check_interactive()?;
                let job = args.job(env_keys)?;

                let (progress_sender, progress_requests) = mpsc::channel(1);
                progress_senders.push(progress_sender);
                let client = client.clone();
                let session = session.clone();
                watches.spawn(async move { job.run(&client, &session, progress_requests).await });
            }
            Err(rejection) => eprintln!("{rejection}"),
        }
    }
}

/// Sends each complete line, or the error that has ended the input. Drops an incomplete line at its end.
fn read_lines(line_sender: &mpsc::Sender<io::Result<String>>) {
    let mut input = crate::input::lines();
    loop {
        let line = input.line();
        let is_error = line.is_err();
        let is_end = line.as_ref().is_ok_and(|line| !line.ends_with('\n'));
        if is_end || line_sender.blocking_send(line).is_err() || is_error {
            return;
        }
    }
}

/// Parses a line. An outer `Err` ends the command. `Ok(Err(message))` rejects only this line, and reading continues.
fn parse_line(line: &str, env_keys: &[OsString]) -> Result<Result<InputLine, String>> {
    let words = words(line)?;
    Ok(match words.first().and_then(|word| word.to_str()) {
        None => Err(format!(
            "Invalid command: {line} (watch and progress supported)"
        )),
        Some("progress") => Ok(InputLine::Progress),
        Some("watch") if words.len() < 2 && env_keys.is_empty() => Err(format!(
            "Invalid command {line} (command type or key is not provided)"
        )),
        Some("watch") => Ok(InputLine::Watch(Box::new(parse_watch_args(words)?))),
        Some(_) => Err(format!("Invalid command {line} (only support watch)")),
    })
}

fn parse_watch_args(words: Vec<OsString>) -> Result<WatchArgs> {
    let command = like_go(WatchArgs::augment_args(clap::Command::new("watch")));
    let parsed = command
        .try_get_matches_from(words)
        .and_then(|matches| WatchArgs::from_arg_matches(&matches));
    parsed.map_err(|error| line_failure(&error))
}

/// Converts an error in a line's arguments to a failure. If the line asks for help, prints that instead of a message.
fn line_failure(error: &clap::Error) -> CliFailure {
    let Err(failure) = help_or_failure(error, &CommandPath::default()) else {
        return CliFailure::silent(Exit::BadArgs);
    };

    // Keep only the first line of the message, because usage information doesn't help here.
    let message = failure.message.unwrap_or_default();
    CliFailure::args(message.lines().next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_lines_are_parsed_like_etcdctl() {
        let none = [];
        assert!(matches!(
            parse_line("progress", &none),
            Ok(Ok(InputLine::Progress))
        ));
        assert!(matches!(
            parse_line("watch 'a b' --rev 3 -- echo x", &none),
            Ok(Ok(InputLine::Watch(_)))
        ));
        let rejection = |line| parse_line(line, &none).unwrap().unwrap_err();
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
            parse_line("watch a --nope", &none).unwrap_err(),
            CliFailure::args("unknown flag: --nope")
        );
    }

    #[test]
    fn the_environment_names_keys_where_the_line_names_none() {
        let env = ["k".into(), "m".into()];
        let Ok(Ok(InputLine::Watch(args))) = parse_line("watch", &env) else {
            panic!("no watch")
        };
        let job = args.job(&env).unwrap();
        assert_eq!(job.range, stentor_client::KeyRange::interval("k", "m"));
        let Ok(Ok(InputLine::Watch(args))) = parse_line("watch other", &env) else {
            panic!("no watch")
        };
        assert_eq!(args.job(&env).unwrap_err().exit, Exit::BadArgs);
    }
}
