//! Parses the command line like etcdctl: flags may appear anywhere, booleans accept `=false`, and the last value of a
//! repeated flag wins.

use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::{CommandFactory as _, FromArgMatches as _, Parser};

use crate::cmd::CtlCommand;
use crate::failure::Result;
use crate::flags::like_go;
use crate::print::show;
use crate::session::Globals;
use crate::usage::{CommandPath, help_or_failure};
use crate::{guesses, help};

/// A command line client for Stentor and etcd.
#[derive(Debug, Parser)]
#[command(name = "stentorctl", version, infer_long_args = false, after_help = EXAMPLES)]
pub(crate) struct CommandLine {
    #[command(flatten)]
    pub(crate) globals: Globals,
    #[command(subcommand)]
    pub(crate) command: CtlCommand,
}

const EXAMPLES: &str = "\
Examples:
  stentorctl put hello world1
  stentorctl get hello
  stentorctl ls /app/
  stentorctl status
  stentorctl watch hello --rev=1 -w json
  stentorctl --endpoints=10.0.0.1:2379,10.0.0.2:2379 endpoint status -w table
  stentorctl --cert-dir certs/root doctor

Find out what has changed, and put it back (Stentor only):
  stentorctl history --since 10m                   the changes of the last ten minutes
  stentorctl history /app/ --diff                  how the values below /app/ have changed
  stentorctl undo 1234                             take back one revision; asks first
  stentorctl diff /app/ --since 10m --values       what is different from ten minutes ago
  stentorctl get /app/db --at 10m                  a value as it was
  stentorctl restore-keys --prefix /app/ --at 10m  put the keys back; asks first

Each global flag can also be set by an environment variable, such as ETCDCTL_ENDPOINTS for
--endpoints. Flags take precedence.";

/// Prints the version, and that of the supported etcd API.
pub(crate) fn show_version() -> Result<()> {
    show(format!(
        "stentorctl version: {}\nAPI version: 3.7\n",
        env!("CARGO_PKG_VERSION")
    ))
}

/// Prints the help of the global flags.
pub(crate) fn show_options() -> Result<()> {
    let program = clap::Command::new("stentorctl");
    let help = like_go(<Globals as clap::Args>::augment_args(program))
        .disable_help_flag(true)
        .help_template("{all-args}")
        .render_help();
    show(help.to_string())
}

/// Returns the definition of the program and all of its commands.
pub(crate) fn command() -> clap::Command {
    like_go(CommandLine::command().mut_args(make_global))
}

/// Makes a flag valid for every command.
fn make_global(flag: clap::Arg) -> clap::Arg {
    // Only `--help` lists all global flags, since they would bury a command's own flags.
    let is_common = ["endpoints", "write_out"].contains(&flag.get_id().as_str());
    flag.global(true).hide_short_help(!is_common)
}

/// Parses the command line. Prints help if requested, and then returns `None`.
pub(crate) fn parse(args: impl IntoIterator<Item = OsString>) -> Result<Option<CommandLine>> {
    let command = help::with_groups(command());
    let mut args = args.into_iter().collect::<Vec<_>>();
    replace_synonym(&command, &mut args);

    let mut path = vec![&command];
    move_commands_before_flags(&mut path, &mut args);
    let command_path = CommandPath::of(&path);

    let parsed = command
        .try_get_matches_from(args)
        .and_then(|mut matches| CommandLine::from_arg_matches_mut(&mut matches));
    match parsed {
        Ok(args) => return Ok(Some(args)),
        Err(error) if error.kind() == ErrorKind::MissingSubcommand => {
            let mut program = help::with_groups(self::command());
            show(program.render_help().to_string())?;
        }
        Err(error) => help_or_failure(&error, &command_path)?,
    }
    Ok(None)
}

/// Replaces a command name borrowed from another tool with ours, such as `rm` with `del`.
fn replace_synonym(program: &clap::Command, args: &mut Vec<OsString>) {
    for index in 1..args.len() {
        if let Some(words) = guesses::synonym(&args[index..])
            && are_only_flags(&[program], &args[1..index])
        {
            args.splice(index..=index, words.iter().map(OsString::from));
            return;
        }
    }
}

/// Moves command names in front of their flags, so that `--consistency s get a` is read as `get --consistency s a`.
/// etcdctl accepts flags before the name, while clap accepts only global ones there.
///
/// `path` contains the program and the commands found so far.
fn move_commands_before_flags(path: &mut Vec<&clap::Command>, args: &mut [OsString]) {
    let Some(command) = path.last().copied() else {
        return;
    };

    for index in 1..args.len() {
        let Some(subcommand) = args[index]
            .to_str()
            .and_then(|name| command.find_subcommand(name))
        else {
            continue;
        };

        // The word is a command only if everything before it is complete flags. Otherwise it may be the value of a
        // flag, as in `--endpoints get`.
        path.push(subcommand);
        if are_only_flags(path, &args[1..index]) {
            args[1..=index].rotate_right(1);
            return move_commands_before_flags(path, &mut args[1..]);
        }
        path.pop();
    }
}

/// Returns whether `args` consists only of flags and their values. Each flag must belong to one of `commands`, or to a
/// subcommand of the last of them.
fn are_only_flags(commands: &[&clap::Command], args: &[OsString]) -> bool {
    let subcommands = commands
        .last()
        .into_iter()
        .flat_map(|command| command.get_subcommands());
    let flags: Vec<_> = commands
        .iter()
        .copied()
        .chain(subcommands)
        .flat_map(clap::Command::get_arguments)
        .collect();

    let mut args = args.iter().map(|arg| arg.to_string_lossy());
    while let Some(arg) = args.next() {
        let Some((flag, has_value)) = find_flag(&flags, &arg) else {
            return false;
        };

        // Consume the next argument if it is this flag's value.
        let wants_value = flag.get_action().takes_values() && !flag.is_require_equals_set();
        if wants_value && !has_value && args.next().is_none() {
            return false;
        }
    }
    true
}

/// Returns the flag that an argument names, and whether the argument includes a value, as `--limit=2` and `-n2` do.
fn find_flag<'a>(flags: &[&'a clap::Arg], arg: &str) -> Option<(&'a clap::Arg, bool)> {
    if let Some(long) = arg.strip_prefix("--") {
        let name = long.split('=').next();
        let flag = flags.iter().find(|flag| flag.get_long() == name)?;
        return Some((flag, long.contains('=')));
    }

    let mut letters = arg.strip_prefix('-')?.chars();
    let name = letters.next()?;
    let flag = flags.iter().find(|flag| flag.get_short() == Some(name))?;
    Some((flag, letters.next().is_some()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::Exit;

    fn read(line: &str) -> Result<Option<CommandLine>> {
        parse(line.split_whitespace().map(OsString::from))
    }

    #[test]
    fn the_command_definition_is_valid() {
        command().debug_assert();
    }

    #[test]
    fn flags_may_appear_anywhere_and_the_last_one_wins() {
        let args =
            read("stentorctl get -w json a --rev 3 --prefix=false b --prefix --rev=-4 --write-out fields").unwrap();
        let Some(CommandLine {
            command: CtlCommand::Get(get),
            globals,
        }) = args
        else {
            panic!("{args:?}")
        };
        assert_eq!(get.key_and_end, ["a", "b"]);
        assert!(get.prefix && !get.keys_only);
        assert_eq!(get.rev, -4);
        assert_eq!(globals.write_out.as_deref(), Some("fields"));
    }

    #[test]
    fn command_flags_may_precede_the_command_name() {
        for line in [
            "stentorctl --consistency s --limit=2 --prefix get a",
            "stentorctl --prefix --consistency=s -w json --limit 2 get a",
            "stentorctl --endpoints get --consistency s --prefix --limit 2 get a",
        ] {
            let args = read(line).unwrap();
            let Some(CommandLine {
                command: CtlCommand::Get(get),
                ..
            }) = args
            else {
                panic!("{line}: {args:?}")
            };
            assert_eq!(
                (get.key_and_end, get.limit, get.prefix),
                (vec!["a".into()], 2, true),
                "{line}"
            );
        }

        // `--prefix` takes a value in `make-mirror`, but not in `get`.
        let args = read("stentorctl --prefix /config/ make-mirror a:1").unwrap();
        assert!(
            matches!(
                args,
                Some(CommandLine {
                    command: CtlCommand::MakeMirror(_),
                    ..
                })
            ),
            "{args:?}"
        );

        let args = read("stentorctl --cluster --rev 5 -w json endpoint hashkv").unwrap();
        assert!(
            matches!(
                args,
                Some(CommandLine {
                    command: CtlCommand::Endpoint(_),
                    ..
                })
            ),
            "{args:?}"
        );

        for line in ["stentorctl --nope get a", "stentorctl --keep-alive get a"] {
            assert!(
                read(line)
                    .unwrap_err()
                    .message
                    .unwrap()
                    .starts_with("unknown flag: --"),
                "{line}"
            );
        }
    }

    #[test]
    fn guesses_run_the_command_that_they_mean() {
        let parsed = |line: &str| {
            format!(
                "{:?}",
                read(&format!("stentorctl {line}")).unwrap().unwrap()
            )
        };
        for (guess, meant) in [
            ("rm --prefix a", "del --prefix a"),
            ("--user rm set rm set", "--user rm put rm set"),
            (
                "log -p -n 3 /app/ --from 10m",
                "history --diff --limit 3 /app/ --since 10m",
            ),
            ("diff --since 10m --until 5m", "diff --from 10m --to 5m"),
            ("members -w table", "member list -w table"),
            ("users add alice", "user add alice"),
            ("lease ls", "lease list"),
            ("tree /a", "ls -r /a"),
            ("follow --prefix /p/", "watch --follow --prefix /p/"),
        ] {
            assert_eq!(parsed(guess), parsed(meant), "{guess}");
        }

        assert!(parsed("log dump --data-dir d").contains("Dump"));
        assert!(parsed("get rm").contains("Get") && parsed("user add set").contains("\"set\""));
    }

    #[test]
    fn other_guesses_get_a_precise_suggestion() {
        for (line, expected) in [
            ("rollback /app/", "`undo REVISION`"),
            ("rm -r /app/", "did you mean --prefix?"),
            ("get a --json", "did you mean -w json?"),
            ("get a --since 10m", "did you mean --at?"),
            ("restore-keys a --rev 4", "did you mean --at?"),
            ("watch a --from 10m", "did you mean --since?"),
            ("history a b", "unexpected argument \"b\""),
            ("lease restore", "for \"stentorctl lease\"\n"),
        ] {
            let message = read(&format!("stentorctl {line}"))
                .unwrap_err()
                .message
                .unwrap();
            assert!(message.contains(expected), "{line}: {message}");
        }
    }

    #[test]
    fn only_the_long_help_lists_all_global_flags() {
        let help = |line: &str| {
            command()
                .try_get_matches_from(line.split(' '))
                .unwrap_err()
                .to_string()
        };
        for name in ["get", "member remove"] {
            let short = help(&format!("stentorctl {name} -h"));
            assert!(
                !short.contains("--dial-timeout") && short.contains("see more with '--help'"),
                "{short}"
            );
            assert!(help(&format!("stentorctl {name} --help")).contains("--dial-timeout"));
        }
    }

    #[test]
    fn a_double_dash_ends_flags() {
        let args = read("stentorctl put -- -k -v").unwrap();
        let Some(CommandLine {
            command: CtlCommand::Put(put),
            ..
        }) = args
        else {
            panic!("{args:?}")
        };
        assert_eq!(put.key_and_value, ["-k", "-v"]);
    }

    #[test]
    fn usage_errors_match_etcdctl() {
        let message = |line| read(line).unwrap_err().message.unwrap();
        assert!(message("stentorctl get --nope a").starts_with("unknown flag: --nope\n"));
        assert!(
            message("stentorctl get --limt 1 a")
                .starts_with("unknown flag: --limt; did you mean --limit?\n")
        );
        assert!(
            message("stentorctl snapshto").contains("for \"stentorctl\"; did you mean snapshot?\n")
        );
        assert!(message("stentorctl get -x a").starts_with("unknown shorthand flag: 'x' in -x\n"));
        assert!(
            message("stentorctl nope").starts_with("unknown command \"nope\" for \"stentorctl\"\n")
        );
        let expected = "invalid argument \"abc\" for \"--rev\" flag: strconv.ParseInt: parsing \"abc\": invalid syntax";
        assert!(message("stentorctl get a --rev abc").starts_with(expected));
        assert_eq!(
            read("stentorctl get --nope a").unwrap_err().exit,
            Exit::Error
        );
    }
}
