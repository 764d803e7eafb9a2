//! Lists the commands in groups in the program's help, which clap can't do by itself.

use clap::Command;

/// The topics, each with its commands. A test checks that none is missing.
#[rustfmt::skip]
const GROUPS: &[(&str, &[&str])] = &[
    ("keys", &["get", "ls", "search", "put", "del", "txn", "watch"]),
    ("configuration", &["export", "apply", "edit", "render"]),
    ("the history", &["history", "diff", "undo", "restore-keys", "compaction"]),
    ("leases, locks and elections", &["lease", "lock", "elect"]),
    ("inspecting a cluster", &["status", "doctor", "endpoint", "top", "watchers", "relay", "log", "check"]),
    ("maintaining a cluster", &["member", "move-leader", "alarm", "defrag"]),
    ("backups and migrations", &["snapshot", "make-mirror", "freeze", "unfreeze"]),
    ("security", &["auth", "user", "role", "cert"]),
    ("this program", &["version", "completion", HELP]),
];

/// The command that clap adds by itself.
const HELP: &str = "help";

/// Replaces the list of commands in the program's help with the [`GROUPS`].
///
/// This marks all commands as hidden, so completions must be generated from the original.
pub(crate) fn with_groups(program: Command) -> Command {
    // xtask/pack/pack.sh finds the commands for the manual pages below the headings that begin with "Commands".
    let groups: String = GROUPS
        .iter()
        .map(|(topic, names)| format!("Commands for {topic}:\n{}\n", list(&program, names)))
        .collect();

    program
        .mut_subcommands(|command| command.hide(true))
        .override_usage("stentorctl [OPTIONS] <COMMAND>")
        .help_template(format!(
            "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{groups}{{all-args}}{{after-help}}"
        ))
}

/// Lets clap lay out some of the program's commands with their summaries.
fn list(program: &Command, names: &[&'static str]) -> String {
    let commands = names.iter().filter_map(|&name| {
        let summary = program.find_subcommand(name)?.get_about()?;
        Some(Command::new(name).about(summary.clone()))
    });

    Command::new("group")
        .subcommands(commands)
        .disable_help_subcommand(!names.contains(&HELP))
        .help_template("{subcommands}")
        .render_help()
        .to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::command;

    /// Returns the commands that a program's help lists, sorted by name.
    fn listed(mut program: Command) -> Vec<String> {
        let help = program.render_long_help().to_string();
        let mut names: Vec<_> = help
            .split("\n\n")
            .filter(|section| section.starts_with("Commands"))
            .flat_map(str::lines)
            .filter_map(|line| line.strip_prefix("  ")?.split(' ').next())
            .filter(|name| !name.is_empty())
            .map(str::to_owned)
            .collect();
        names.sort();
        names
    }

    #[test]
    fn each_command_is_in_exactly_one_group() {
        let all = listed(command());

        let mut grouped: Vec<_> = GROUPS.iter().flat_map(|group| group.1).copied().collect();
        grouped.sort_unstable();
        assert_eq!(grouped, all, "GROUPS must name each command once");
        assert_eq!(listed(with_groups(command())), all);
    }
}
