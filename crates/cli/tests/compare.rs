//! Normalizes the output of tools by removing what differs between any two runs, so that the rest can be compared byte
//! by byte.

use stentor_harness::process::Run;

use crate::harness::Tool;

/// Additional parts of the output to ignore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ignored {
    Nothing,
    /// Borders and padding of a table with cells of different lengths.
    Padding,
    /// The order of members, which follows their random ids.
    Order,
}

/// Normalizes the result of a run.
pub(crate) fn normal(tool: &Tool, run: &Run, port: u16, leave: Ignored) -> Run {
    let out = text(&run.out, port);
    let out = match leave {
        Ignored::Nothing => out,
        Ignored::Padding => out.replace(['─', ' '], ""),
        Ignored::Order => {
            let mut pieces: Vec<&str> = out.split(['\n', ',', '[', ']', '{', '}', '"']).collect();
            pieces.sort_unstable();
            pieces.join("\n")
        }
    };
    let out = if tool.ours { out } else { watch_json(&out) };

    Run {
        code: run.code,
        out,
        err: errors(&text(&run.err, port)),
    }
}

/// Removes from the standard error what only one tool prints: etcdctl's log, our advice, and the help text.
fn errors(stderr: &str) -> String {
    let mut kept = Vec::new();
    for line in stderr.lines() {
        let line = line
            .replace("etcdctl", "stentorctl")
            .replace(" (log in with --user NAME)", "")
            .replace(
                " (each of the three parts of a transaction must end with an empty line)",
                "",
            );
        if begins_help(&line) {
            break;
        }

        let is_log = line.starts_with("{\"level\"");
        let is_advice = line.starts_with("History before revision");
        if !line.is_empty() && !is_log && !is_advice {
            kept.push(line);
        }
    }
    kept.join("\n")
}

fn begins_help(line: &str) -> bool {
    line.starts_with("Usage:") || line.starts_with("Did you mean") || line.starts_with("Run '")
}

fn text(text: &str, port: u16) -> String {
    durations(&ports(text, port))
}

/// Replaces a port by `<port>` in addresses only, since an id may start with the same digits.
fn ports(text: &str, port: u16) -> String {
    let port = format!(":{port}");
    let mut parts = text.split(port.as_str());
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        out.push_str(if part.starts_with(|c: char| c.is_ascii_digit()) {
            &port
        } else {
            ":<port>"
        });
        out.push_str(part);
    }
    out
}

#[test]
fn only_port_numbers_are_normalized() {
    let text = "127.0.0.1:13195 {\"member_id\":13195394291058371180}";
    assert_eq!(
        ports(text, 13195),
        "127.0.0.1:<port> {\"member_id\":13195394291058371180}"
    );
}

/// Converts watch responses of etcdctl 3.7 to the format of 3.4 and 3.5, which `stentorctl` uses: no cancel reason, and
/// `[]` instead of null.
fn watch_json(out: &str) -> String {
    let cut = out.replace(",\"CancelReason\":\"\"", "");
    if cut.contains("\"CompactRevision\"") {
        cut.replace("\"Events\":null", "\"Events\":[]")
    } else {
        cut
    }
}

/// Replaces measured durations by `<time>`.
fn durations(text: &str) -> String {
    let mut out = String::new();
    let mut rest = text;
    while let Some(at) = rest.find(|c: char| c.is_ascii_digit()) {
        out.push_str(&rest[..at]);
        rest = &rest[at..];

        let number = rest
            .find(|c: char| !c.is_ascii_digit() && c != '.')
            .unwrap_or(rest.len());
        let unit = ["ms", "µs"]
            .into_iter()
            .find(|u| rest[number..].starts_with(u));

        match unit {
            Some(unit) => {
                out.push_str("<time>");
                rest = &rest[number + unit.len()..];
            }
            None => {
                out.push_str(&rest[..number]);
                rest = &rest[number..];
            }
        }
    }
    out + rest
}

#[test]
fn durations_are_not_compared() {
    assert_eq!(
        durations("took = 1.5ms, 20 kB, 890µs."),
        "took = <time>, 20 kB, <time>."
    );
}
