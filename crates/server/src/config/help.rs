//! The help text of `--help`.

use std::fmt::Write as _;

use super::flags::{Effect, FlagSection, RELAY_SECTION, sections};

/// Maximum length of a line.
const WIDTH: usize = 100;
/// Start of each line of a description.
const INDENT: &str = "\n      ";

/// The help text of `stentor init`.
pub(crate) const INIT: &str = "\
Usage: stentor init --data-dir=DIR

Lets a member without data create an empty cluster, although something shows that a cluster existed
before: its backups, other data on its volume, or a call from its old cluster. The member would
otherwise wait. An ordinary first start doesn't need this command.

Run it for each member, as the user of the server, and then start or restart the members. It deletes
nothing, and refuses a directory that has data. It applies once, and not after a later loss of data.

The command finds the directory as the server does, so it also accepts the server's other flags
and variables.
";

/// The help text of `stentor salvage`.
pub(crate) const SALVAGE: &str = "\
Usage: stentor salvage --data-dir=DIR [--wal-dir=DIR] [--force] [--accept-auth-on | --accept-auth-off]

Saves what is readable in the damaged data directory of a stopped server, and accepts the loss of the
rest. The old files are kept in a folder. At its next start, the server is the only member of its
cluster, and continues at a much higher revision. Nothing is changed if the data is intact.

The command finds the directories as the server does, so it also accepts the server's other flags
and variables.

  --force
      Salvage a member although its cluster has other voters. Use this only if a majority of them is
      lost for good. Otherwise just start the member, and it repairs itself from the other voters
  --accept-auth-on, --accept-auth-off
      Confirm the state of authentication in the saved data. These flags don't change that state. Lost
      writes may have turned authentication on or off, or changed users and permissions. So first run the
      command without these flags. If writes may have been lost, it then changes nothing, and prints what
      it would save and which of the two flags to add
";

/// The help text of `stentor migrate`.
pub(crate) const MIGRATE: &str = "\
Usage: stentor migrate prepare --etcd-data-dir=DIR [--etcd-wal-dir=DIR] [FLAGS]
       stentor migrate finish [--without=NAME,...] [FLAGS]
       stentor migrate import --etcd-data-dir=DIR [--etcd-wal-dir=DIR] [--without=NAME,...] [FLAGS]
       stentor migrate abandon [--never-served=NAME,...] [FLAGS]

Moves a cluster from etcd 3.4 to 3.7 to Stentor, and deletes none of etcd's data.

For the shortest pause, run prepare, stop etcd, run finish, and start Stentor. In containers, or with
little data, stop etcd, run import, and start Stentor. Complete each step on all machines before you begin
the next, since etcd and Stentor can't form a cluster together. docs/guides/from-etcd.md has the procedures.

Give all commands the flags, variables or --config-file with which the server will start: etcd's settings,
with a new --data-dir and with --initial-cluster-state=existing. If etcd has a configuration file, copy it
and make these changes in the copy.

  prepare
      While etcd runs, report what would stop the move, import the data of this machine's member, and
      compare it with what etcd serves. The command uses the ETCDCTL_ variables to connect to etcd.
      You can run it more than once
  finish
      After etcd has stopped, add what has changed since prepare. Then seal etcd's directory, so that
      etcd can't start on its old data
  import
      Import all data of a stopped etcd, and seal its directory. --initial-cluster must list all members.
      Once the move is done, the command does nothing, so it can run before every start of the server
  abandon
      Remove the import and the seal, so that etcd can start again. The command refuses if Stentor may
      have served

  --etcd-data-dir, --etcd-wal-dir
      The --data-dir of etcd on this machine, and its --wal-dir if it has one
  --without
      Go on without these voters, because their machines are lost for good. Their last writes may be
      lost too, so all clients must list their keys again. Name the same voters on all machines
  --never-served
      Abandon the move although these voters don't respond. First run the command without this option on
      all machines. Add it only if each machine has said that its member has never served
";

/// The help text of `stentor journal`.
pub(crate) const JOURNAL: &str = "\
Usage: stentor journal create --journal=URL [--journal-cluster=NAME]
       stentor journal list --journal=URL
       stentor journal restore --journal=URL [--journal-cluster=NAME] --data-dir=DIR
       stentor journal declare-foreign ID --journal=URL [--journal-cluster=NAME]
       stentor journal delete --journal=URL --journal-cluster=NAME --force

Manages the clusters in a PostgreSQL database. The variables of the server and --config-file are
accepted too, and flags take precedence over them.

  create
      Create an empty cluster, and the tables if they are missing. Changes nothing if the cluster
      exists. Don't run it while the database is being restored
  list
      Print the clusters in the database, and the local stores that disagree with them. A local
      store is a member's copy of the data. It disagrees if it has changes that the database lacks
  restore
      Create a cluster from a directory that `stentorctl snapshot restore` has prepared, or from the
      local store of a stopped member. The name must be free
  declare-foreign
      Let a member discard its local store at its next start. `list` prints the store's ID. Use this
      only if the member has run against a clone of the database. The writes that it made there would
      otherwise look like writes that the real database has lost
  delete
      Delete all data of a cluster whose members have stopped. This can't be undone. Without --force,
      only print what would be deleted
";

/// The help text of `stentor relay`, without its flags.
const RELAY_INTRODUCTION: &str = "\
Usage: stentor relay --source=URL [FLAGS]

Runs a server in front of a cluster of Stentor or etcd, for more watchers or readers than that cluster
should serve itself. The relay serves reads and watches from a copy of the keys, and forwards writes.
docs/guides/relays.md shows how to run one.

Besides the flags below, a relay accepts the server's flags for listening, TLS, limits and logs, such
as --listen-client-urls. `stentor --help` lists them.

";

/// Returns the whole help text.
pub(crate) fn text() -> String {
    let mut out = String::from(
        "Usage: stentor [FLAGS]\n       stentor demo\n       stentor relay --source=URL [FLAGS]\n       \
         stentor migrate prepare|finish|import|abandon [--etcd-data-dir=DIR] [FLAGS]\n       \
         stentor init --data-dir=DIR\n       \
         stentor salvage --data-dir=DIR [--wal-dir=DIR] [--force]\n       \
         stentor journal create|list|restore|declare-foreign|delete --journal=URL [FLAGS]\n\n\
         An etcd-compatible key-value store that puts Watch first. To try it, run `stentor demo`.\n\n\
         Write flags as --name=value, --name value, or with a single dash. If a flag is repeated, the last\n\
         value is used. Each flag has an environment variable STENTOR_NAME, and etcd's flags also ETCD_NAME.\n\
         Flags take precedence over STENTOR_ variables, and these over ETCD_ variables. With --config-file,\n\
         etcd's flags and ETCD_ variables are ignored. Sizes and times take units: 8GB, 8GiB, 100ms, 7d.\n\n\
         Flags of etcd that have no effect or aren't supported are listed only in docs/reference/flags.md.\n\
         --check-config tells you if you use any of them.\n\n  \
         --check-config\n      Check the settings and the files that they name, without starting\n  \
         --version\n      Print the version\n  \
         --help, -h\n      Print this help\n",
    );

    for section in sections() {
        let _ = write!(out, "\n{}:\n", section.title);
        write_flags(&mut out, section);
    }
    out
}

/// Returns the help text of `stentor relay`.
pub(crate) fn relay() -> String {
    let mut out = String::from(RELAY_INTRODUCTION);
    write_flags(&mut out, &RELAY_SECTION);
    out
}

/// Describes the flags of a section that have an effect.
fn write_flags(out: &mut String, section: &FlagSection) {
    let effective = section
        .flags
        .iter()
        .filter(|flag| flag.effect == Effect::Acts);
    for flag in effective {
        let default = if flag.default.is_empty() {
            String::new()
        } else {
            format!(" '{}'", flag.default)
        };
        let _ = writeln!(out, "  --{}{default}{}", flag.name, indented(flag.help));
    }
}

/// Wraps a description into indented lines, each of which starts with a line break.
fn indented(text: &str) -> String {
    let mut lines = String::new();
    // Starting with a full line puts a line break before the first word.
    let mut line_length = WIDTH;

    for word in text.split(' ') {
        if line_length + 1 + word.len() > WIDTH {
            lines.push_str(INDENT);
            line_length = INDENT.len() - 1;
        } else {
            lines.push(' ');
            line_length += 1;
        }

        lines.push_str(word);
        line_length += word.len();
    }
    lines
}
