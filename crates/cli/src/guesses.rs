//! *Guesses*: command and flag names that people try because other tools have them. None is a command of etcdctl.

use std::ffi::OsString;

/// Guesses with a single sensible meaning, and the commands that they run.
const SYNONYMS: &[(&[&str], &[&str])] = &[
    (&["cat", "read", "show"], &["get"]),
    (&["set", "write"], &["put"]),
    (&["rm", "delete"], &["del"]),
    (&["list", "keys", "dir"], &["ls"]),
    (&["tree"], &["ls", "--recursive"]),
    (
        &["log", "logs", "blame", "changes", "versions"],
        &["history"],
    ),
    (&["revert"], &["undo"]),
    (&["import", "load"], &["apply"]),
    (&["template"], &["render"]),
    (&["tail"], &["watch"]),
    (&["follow"], &["watch", "--follow"]),
    (&["find", "grep"], &["search"]),
    (&["du", "usage"], &["top"]),
    (&["info", "health", "stats", "df", "quota"], &["status"]),
    (&["alarms"], &["alarm", "list"]),
    (&["leases"], &["lease", "list"]),
    (&["members"], &["member", "list"]),
    (&["roles"], &["role", "list"]),
    (&["users"], &["user", "list"]),
];

/// Guesses that could mean several commands, or none.
const ADVICE: &[(&[&str], &str)] = &[
    (
        &["restore", "rollback", "reset", "recover", "undelete"],
        "`undo REVISION` takes back one change, `restore-keys --prefix PREFIX --at 10m` puts keys back as they were, \
         and `snapshot restore FILE` restores a backup",
    ),
    (
        &["who", "audit", "events"],
        "`history --since 10m` lists changes with their users",
    ),
    (
        &["backup", "dump", "save"],
        "`snapshot save FILE` saves a backup, and `export PREFIX` writes keys as text",
    ),
    (
        &["hashkv", "hash"],
        "`endpoint hashkv` hashes the keys of running members, and `snapshot status FILE` verifies a backup",
    ),
    (
        &["list-bucket", "iterate-bucket"],
        "Stentor has no buckets: `get --prefix ''` prints all keys, and `log dump` the log of a stopped member",
    ),
    (
        &["size", "space", "disk"],
        "`status` shows how full the store is, and `top` what fills it",
    ),
    (
        &["gc", "prune", "vacuum", "clean"],
        "`compaction 1h` deletes all history that is older than an hour",
    ),
    (
        &["update", "create", "mk"],
        "`put KEY VALUE`, `put KEY < FILE` and `edit KEY` write a key",
    ),
    (
        &["cp", "copy", "mv", "rename"],
        "read the key with `get`, write it with `put`, and delete the old one with `del`",
    ),
    (
        &["mkdir"],
        "there are no directories: `put /a/b VALUE` needs no /a/",
    ),
    (
        &["rmdir"],
        "`del --prefix PREFIX` deletes all keys with a prefix",
    ),
    (
        &["locks", "elections"],
        "`ls --recursive NAME/` lists the keys in a queue, and `elect --listen NAME` the leader",
    ),
    (
        &["leader", "cluster", "nodes"],
        "`status` lists the members with their roles",
    ),
    (
        &["login", "whoami"],
        "pass `--user NAME` to each command, or set ETCDCTL_USER",
    ),
    (
        &["ui", "console", "web", "dashboard"],
        "each member serves the console, such as at http://127.0.0.1:2379/ui",
    ),
    (
        &["demo", "serve", "start"],
        "the server is another program: try `stentor demo`",
    ),
];

/// Flags of other tools, and their names here.
const FLAGS: &[(&[&str], &str)] = &[
    (&["-r", "-R", "--recursive", "--all"], "--prefix"),
    (&["-o", "--output", "--format", "--json"], "-w json"),
    (&["-n", "--max-count"], "--limit"),
    (&["-f", "--force"], "--yes"),
    (&["--ttl"], "--lease"),
    (&["--revision"], "--rev"),
    (
        &[
            "--since",
            "--from",
            "--to",
            "--rev",
            "--revision",
            "--before",
        ],
        "--at",
    ),
    (&["--at", "--from", "--rev", "--revision"], "--since"),
    (&["--at", "--rev", "--revision"], "--from"),
    (&["--host", "--server", "--url"], "--endpoints"),
];

/// If the first of `args` is one of the [`SYNONYMS`], returns the words to replace it with.
pub(crate) fn synonym(args: &[OsString]) -> Option<&'static [&'static str]> {
    let (name, rest) = args.split_first()?;
    let (_, words) = SYNONYMS
        .iter()
        .find(|(guesses, _)| guesses.iter().any(|guess| name == guess))?;

    // `log` is also a real command.
    let log_arguments = ["dump", "help", "--help", "-h"].map(OsString::from);
    if name == "log" && rest.iter().any(|arg| log_arguments.contains(arg)) {
        return None;
    }

    // `users` means `user list`, but `users add` means `user add`.
    let has_subcommand = rest
        .first()
        .is_some_and(|next| !next.as_encoded_bytes().starts_with(b"-"));
    Some(if has_subcommand && words.ends_with(&["list"]) {
        &words[..1]
    } else {
        words
    })
}

/// Says what to use instead of an unknown command.
pub(crate) fn advice(name: &str) -> Option<&'static str> {
    ADVICE
        .iter()
        .find(|(guesses, _)| guesses.contains(&name))
        .map(|(_, advice)| *advice)
}

/// Returns our equivalent of another tool's flag, if the current command has it.
pub(crate) fn flag(guess: &str, has_flag: &dyn Fn(&str) -> bool) -> Option<&'static str> {
    let mut meanings = FLAGS
        .iter()
        .filter(|(guesses, _)| guesses.contains(&guess))
        .map(|(_, meant)| *meant);
    // The only suggestion without `--` is `-w`, which every command has.
    meanings.find(|meant| meant.strip_prefix("--").is_none_or(has_flag))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guesses_hide_no_command_and_lead_to_real_ones() {
        let program = crate::args::command();
        let guesses = SYNONYMS
            .iter()
            .map(|row| row.0)
            .chain(ADVICE.iter().map(|row| row.0))
            .flatten();
        let hidden: Vec<_> = guesses
            .filter(|guess| program.find_subcommand(guess).is_some())
            .collect();
        assert_eq!(hidden, [&"log"]);
        for (_, words) in SYNONYMS {
            assert!(program.find_subcommand(words[0]).is_some(), "{words:?}");
        }
    }
}
