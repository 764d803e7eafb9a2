//! `stentorctl`: the command-line client of Stentor, with etcdctl's commands, output and exit codes.
//!
//! If versions of etcdctl differ, `stentorctl` behaves like 3.7. The exception is the JSON output of watches, which has
//! the format of 3.4 and 3.5 (no `CancelReason`, and `[]` if there are no events). Intentional differences from all
//! versions:
//! - An unsupported output format is refused before the command has any effect.
//! - An unknown subcommand of `lease`, `endpoint` etc. is an error. etcdctl prints a help page.
//! - Surplus arguments and surplus text in a transaction are errors. etcdctl ignores them.
//! - On a terminal, control characters in the output are escaped.
//! - `txn` can compare leases, given in hexadecimal, and reports unknown operators. etcdctl panics in both cases.
//! - `lease revoke -w protobuf` is supported.
//! - `member add` and other membership changes print the resulting members in `fields` and `table`. etcdctl makes the
//!   change, and then fails.
//! - A member can be given by its name instead of its ID.
//! - `move-leader` finds the leader even if other endpoints don't respond.
//! - A watch continues on another endpoint if its member has no leader. etcdctl ends it. A watch ends with an error
//!   if the store was replaced, for example by a backup. etcdctl continues in the other history.
//! - `lock` and `elect` also end if another client deletes their key. `lock` ends its command if the lock is lost.
//! - `make-mirror` continues after compaction and outages. With `--rev`, keys keep their prefix.
//! - With authentication enabled, `endpoint status` also queries learners, which refuse logins.
//! - `auth status`, `user get` and `user list` support `-w fields`. A user can't have an empty password, and passwords
//!   can contain spaces if they are read from standard input.
//! - Error messages name an unreachable or leaderless server. `snapshot save`, `check` and `lease keep-alive` also time out.
//! - If a server's certificate is not trusted, the command fails immediately, and the message names the server and the
//!   reason. `--insecure-skip-tls-verify` applies to every encrypted connection.
//! - `snapshot status` and `restore` read snapshots of Stentor and etcd. `snapshot export` converts the former for etcd, or
//!   exports a cluster that `freeze` has stopped from changing.
//!   The file `-` is standard input or output.
//! - The default timeout doesn't apply to work that grows with the store: see `Session::long_running`.
//! - Messages have no size limit unless `--max-request-bytes` or `--max-recv-bytes` sets one.
//! - `auth enable` creates the user `root` if the client's certificate has that name.
//! - There is no command `downgrade`.
//! - `watch` has `--from-key`. With that or `--prefix`, it needs no key. `compaction` also takes a time.
//! - Names from other tools, such as `rm` or `members`, run the command that they mean: see `guesses.rs`.
//! - On a terminal, a line on standard error says if a response is partial or empty, and what to try next.

mod args;
mod cmd;
mod escape;
mod failure;
mod flags;
mod go;
mod guesses;
mod help;
mod input;
mod interrupts;
mod json;
mod moment;
mod os;
mod password;
mod print;
mod progress;
mod replacement;
mod screen;
mod session;
mod table;
mod usage;
mod value_diff;

use cmd::CtlCommand;
use failure::{CliFailure, Result};
use session::Session;

fn main() {
    let code = match start() {
        Ok(()) => 0,
        Err(CliFailure { exit, message }) => {
            if let Some(message) = message {
                eprintln!("Error: {}", escape::controls(message.as_bytes()));
                if let Some(advice) = failure::advice(&message) {
                    print::hint(advice);
                }
            }
            exit.code()
        }
    };

    // Exit explicitly, because a thread may still be blocked on standard input.
    std::process::exit(code);
}

fn start() -> Result<()> {
    #[cfg(unix)]
    interrupts::restore_default_for_first_process()?;

    // These aren't commands for users, so the parser, its help and its completions don't know them.
    let words: Vec<_> = std::env::args_os().collect();
    match &words[..] {
        [_, first, rest @ ..] if first == cmd::GUARD_ARGUMENT => return cmd::run_guard(rest),
        [_, first, rest @ ..] if first == cmd::SUPERVISOR_ARGUMENT => {
            return cmd::run_supervisor(rest);
        }
        _ => {}
    }

    let Some(mut args) = args::parse(words)? else {
        return Ok(());
    };

    // These commands contact no server, so they must work with invalid settings.
    match args.command {
        CtlCommand::Version { .. } => return args::show_version(),
        CtlCommand::Completion(completion) => return completion.run(args::command()),
        CtlCommand::Options => return args::show_options(),
        CtlCommand::Cert(_) if args.globals.cert_dir.is_some() => {
            return Err(CliFailure::args(
                "--cert-dir is for connections: name the directory of the CA with --dir",
            ));
        }
        _ => {}
    }

    if args.command.is_offline() {
        // Ignore any user, so that no password is read from standard input, which may carry a snapshot.
        args.globals.user = Some(String::new());
    }
    let session = Session::new(&args.globals, |name| std::env::var_os(name), password::ask)?;

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(cmd::run(args.command, &session))
}
