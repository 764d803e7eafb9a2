//! Generates docs/reference/flags.md.

use std::path::Path;

use crate::config::args::{ETCD, variable};
use crate::config::flags::{Effect, Flag, FlagSection, ONCE_EXPERIMENTAL, ValueSyntax, sections};
use crate::config::gates::GATES_THAT_ACT;

const INTRODUCTION: &str = "\
# Flags of the server

<!-- Generated from crates/server/src/config/flags.rs: STENTOR_UPDATE_DOCS=1 cargo test -p stentor-server --lib reference -->

These are all flags of `stentor` and `stentor relay`, apart from `--help`, `--version` and `--check-config`.
[The server](server.md) explains how to use them.

- Write a flag as `--name=value`, `--name value`, or with a single dash. A boolean is `--name` or `--name=false`. If a flag is
  repeated, the last value is used.
- Each `ETCD_` variable also exists with the prefix `STENTOR_`. Flags take precedence over `STENTOR_` variables, and these over
  `ETCD_` variables.
- `--config-file` names a YAML file with the names of the flags as keys, or in etcd's schema. `STENTOR_` variables and
  Stentor's own flags override the file. etcd's flags and `ETCD_` variables are ignored, as in etcd, but a relay uses all flags.
  If the command line has one of Stentor's own flags, etcd's flags for security and authentication are refused there instead.
- An unknown `STENTOR_` variable is an error if it resembles a setting, or has a word such as `CERT`, `TLS` or `PASSWORD` in its name.
  The variables that Kubernetes sets for a Service are ignored. `ETCD_CERT_DIR` only gets a warning, since scripts around etcd use that name.
- A size is a number of bytes, or has a unit: `kB`, `MB`, `GB` and `TB` are powers of 1,000, and `KiB`, `MiB`, `GiB` and `TiB` of 1,024.
- A duration has the units `ns`, `us`, `ms`, `s`, `m`, `h`, `d` (24 hours) and `w`, as in `1m30s` or `7d`.
- Flags marked **not supported** prevent the server from starting, unless they are empty or have their default.
  A Raft member that already has data only warns about the discovery flags.
- With `--journal`, flags that need peers or a write-ahead log are refused.
";

fn row(flag: &Flag) -> String {
    let Flag {
        name,
        default,
        help,
        ..
    } = flag;

    let variable = variable(*flag, ETCD);
    let value = match flag.syntax {
        ValueSyntax::Bool => "boolean",
        ValueSyntax::Int | ValueSyntax::Uint | ValueSyntax::Float => "number",
        ValueSyntax::Duration | ValueSyntax::Millis | ValueSyntax::Seconds => "duration",
        ValueSyntax::Size | ValueSyntax::Limit => "size",
        ValueSyntax::Urls => "URLs",
        ValueSyntax::Text => "text",
    };
    let default = if default.is_empty() {
        String::new()
    } else {
        format!("`{default}`")
    };
    let mark = match flag.effect {
        Effect::Acts | Effect::Ignored => "",
        Effect::Unsafe => "**Not supported.** ",
    };
    let help = help.replace('<', "\\<");

    format!("| `--{name}`<br>`{variable}` | {value} | {default} | {mark}{help} |\n")
}

fn list<'a>(names: impl IntoIterator<Item = &'a &'a str>) -> String {
    names
        .into_iter()
        .map(|name| format!("`{name}`"))
        .collect::<Vec<_>>()
        .join(", ")
}

#[test]
fn the_reference_is_current() {
    let mut text = INTRODUCTION.to_owned();
    let mut ignored_names = Vec::new();
    for FlagSection { title, flags } in sections() {
        text += &format!("\n## {title}\n\n");
        text += "| flag and variable | value | default | meaning |\n|---|---|---|---|\n";
        for flag in *flags {
            match flag.effect {
                Effect::Ignored => ignored_names.push(flag.name),
                Effect::Acts | Effect::Unsafe => text += &row(flag),
            }
        }
    }

    text += &format!(
        "\n## Without effect\n\nThese flags of etcd are accepted, and cause a warning at startup: {}.\n\
         \nPre-vote and `SO_REUSEADDR` are always enabled.\n",
        list(&ignored_names),
    );
    text += &format!(
        "\n## Feature gates\n\nThese gates of `--feature-gates` have an effect: {}. Any other is accepted with a warning.\n\
         \n## Older names\n\nThese flags are also accepted with the prefix `--experimental-`, as in etcd 3.4 to 3.6: {}.\n",
        list(GATES_THAT_ACT),
        list(ONCE_EXPERIMENTAL),
    );

    stentor_harness::assert_current(
        &Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/flags.md"),
        &text,
    );
}
