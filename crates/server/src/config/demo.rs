//! The command line of `stentor demo`. It has none of the server's flags, so that it can't be pointed at real data.

use std::net::SocketAddr;

use super::args::split_value;
use super::error::{refused, usage};
use super::{ConfigError, ServerCommand};

const HELP: &str = "\
Usage: stentor demo [--listen=IP:PORT]

Runs a throw-away server with the data of an imaginary shop, and a console that can change keys. The
data is in memory, and its history is kept for two hours. No files and no variables are used.

  --listen '127.0.0.1:2379'
      A loopback address. With port 0, or if the default is taken, the system chooses a free port

Things to try:
  stentorctl ls                                    the keys, one level at a time
  stentorctl watch --prefix /orders/               orders fail until the bad change is undone
  stentorctl watchers                              one program has stopped reading
  stentorctl elect --listen /elections/scheduler   the leader changes every five minutes
  stentorctl auth enable                           root, alice, bob and carol have the password demo

Fill the quota, find the cause, and free the space:
  for n in $(seq 20); do head -c 1000000 /dev/zero | stentorctl put /uploads/video; done
  stentorctl top
  stentorctl compaction now
";

/// Reads the arguments after `demo`.
pub(super) fn read(args: &[String]) -> Result<ServerCommand, ConfigError> {
    let mut args = args.iter();
    let mut listen = None;

    while let Some(arg) = args.next() {
        let (name, inline) = split_value(arg);
        match name {
            "-h" | "-help" | "--help" => return Ok(ServerCommand::Print(HELP.to_owned())),
            "-listen" | "--listen" => {
                let value = inline.or_else(|| args.next().map(String::as_str));
                listen = Some(loopback(value.unwrap_or_default())?);
            }
            _ => {
                return Err(usage!(
                    "the demo doesn't take {name}: its only flag is --listen"
                ));
            }
        }
    }

    Ok(ServerCommand::Demo { listen })
}

fn loopback(text: &str) -> Result<SocketAddr, ConfigError> {
    let numeric = text.replace("localhost:", "127.0.0.1:");
    match numeric.parse::<SocketAddr>() {
        Ok(address) if address.ip().is_loopback() => Ok(address),
        Ok(_) => Err(refused!(
            "anyone could change the demo at {text}, so it listens only on a loopback address, such as 127.0.0.1:2379. \
             To reach it from another machine, forward that port with ssh -L"
        )),
        Err(_) => Err(usage!(
            "--listen needs an address such as 127.0.0.1:2379, not {text:?}"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listen(line: &str) -> Result<Option<String>, u8> {
        match read(
            &line
                .split_whitespace()
                .map(str::to_owned)
                .collect::<Vec<_>>(),
        ) {
            Ok(ServerCommand::Demo { listen }) => Ok(listen.map(|address| address.to_string())),
            Ok(other) => panic!("{other:?}"),
            Err(error) => Err(error.exit_code()),
        }
    }

    #[test]
    fn the_demo_takes_only_a_loopback_address() {
        assert_eq!(listen(""), Ok(None));
        assert_eq!(
            listen("--listen localhost:0"),
            Ok(Some("127.0.0.1:0".to_owned()))
        );
        assert_eq!(listen("--listen=[::1]:5"), Ok(Some("[::1]:5".to_owned())));
        for line in [
            "--listen=0.0.0.0:1",
            "--listen [::]:1",
            "--listen 10.0.0.1:1",
        ] {
            assert_eq!(listen(line), Err(1), "{line}");
        }
        for line in [
            "--listen",
            "--listen=example.org:1",
            "--data-dir=d",
            "--config-file f",
            "--listen-client-urls=x",
        ] {
            assert_eq!(listen(line), Err(2), "{line}");
        }
    }
}
