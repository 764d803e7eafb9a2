//! `doctor`: checks a running cluster for what hurts later. `survey` asks the members, and `checks` evaluates the
//! responses.

mod checks;
pub(crate) mod status;
mod survey;
#[cfg(test)]
mod tests;

use std::fmt::Write as _;

use clap::ValueEnum;
use serde::Serialize;

use crate::failure::{Failure, Result};
use crate::print::{Format, show};
use crate::session::Session;
use crate::{escape, json};

/// Check all members of a cluster for what will cause trouble later
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Changes nothing. With authentication, it needs the role root. The exit status is 1 if a check finds a problem or can't
be made.

Examples:
  stentorctl doctor
  stentorctl doctor --skip backups,disk -w json")]
pub(crate) struct Args {
    /// Checks to leave out
    #[arg(long, value_name = "CHECK,...", value_delimiter = ',')]
    skip: Vec<Check>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Check {
    /// Every member serves reads, can write, and has no alarm
    Health,
    /// The number of voters is odd
    Voters,
    /// The history is compacted
    Compaction,
    /// How far back watchers can start
    Watches,
    /// Less than 80 % of the quota is used, and the disk has room for a second store
    Quota,
    /// No certificate expires within 30 days
    Certificates,
    /// There is a recent snapshot
    Backups,
    /// Public addresses are protected
    Access,
    /// The log is synced, and quickly
    Disk,
    /// The clocks agree
    Clock,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    Ok,
    Problem,
    /// The check could not be made.
    Unknown,
    /// The check was left out, or doesn't apply.
    Skipped,
}

/// One result of a check.
#[derive(Debug, PartialEq, Eq)]
struct Finding {
    status: Status,
    /// The members that it concerns; empty for the whole cluster.
    members: Vec<String>,
    message: String,
    /// Advice for the operator; empty unless this is a problem.
    advice: &'static str,
}

impl Args {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        session.printer.require_simple_or_json()?;
        // Invalid settings say nothing about the cluster.
        session.client()?;
        let cluster = survey::survey(session).await;
        let mut findings = Vec::new();
        for &check in Check::value_variants() {
            let found = match self.skip.contains(&check) {
                true => vec![Finding::new(Status::Skipped, "left out with --skip", "")],
                false => checks::run(check, &cluster),
            };
            findings.extend(found.into_iter().map(|finding| (check, finding)));
        }
        let count = |status| {
            findings
                .iter()
                .filter(|(_, finding)| finding.status == status)
                .count()
        };
        let problems = count(Status::Problem);
        let unknown = count(Status::Unknown);
        let passed = problems + unknown == 0;
        show(if session.printer.format == Format::Json {
            json(&findings, passed)
        } else {
            text(&findings)
        })?;
        if passed {
            Ok(())
        } else {
            Err(Failure::error(format!(
                "problems: {problems}, unknown: {unknown}"
            )))
        }
    }
}

impl Finding {
    fn new(status: Status, message: impl Into<String>, advice: &'static str) -> Finding {
        Finding {
            status,
            members: Vec::new(),
            message: message.into(),
            advice,
        }
    }
}

fn name(variant: impl std::fmt::Debug) -> String {
    format!("{variant:?}").to_lowercase()
}

fn text(findings: &[(Check, Finding)]) -> String {
    let mut out = String::new();
    for (
        check,
        Finding {
            status,
            members,
            message,
            advice,
        },
    ) in findings
    {
        let members = if members.is_empty() {
            String::new()
        } else {
            members.join(", ") + ": "
        };
        let _ = writeln!(
            out,
            "{:9}{:14}{members}{}",
            name(status),
            name(check),
            escape::text(message.trim_end())
        );
        for line in advice.lines() {
            let _ = writeln!(out, "{:23}{line}", "");
        }
    }
    out
}

fn json(findings: &[(Check, Finding)], passed: bool) -> String {
    #[derive(Serialize)]
    struct Report<'a> {
        passed: bool,
        findings: Vec<Entry<'a>>,
    }
    #[derive(Serialize)]
    struct Entry<'a> {
        check: String,
        status: String,
        members: &'a [String],
        message: &'a str,
        advice: String,
    }
    let findings = findings.iter().map(
        |(
            check,
            Finding {
                status,
                members,
                message,
                advice,
            },
        )| Entry {
            check: name(check),
            status: name(status),
            members,
            message: message.trim_end(),
            advice: advice.replace('\n', " "),
        },
    );
    json::line(Report {
        passed,
        findings: findings.collect(),
    })
}
