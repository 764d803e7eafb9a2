//! `doctor`: checks a running cluster for risks. `survey` asks the members, and `checks` evaluates the responses.

mod checks;
mod silent;
pub(crate) mod status;
mod survey;
#[cfg(test)]
mod tests;

use std::fmt::Write as _;

use clap::ValueEnum;
use clap::builder::EnumValueParser;
use serde::Serialize;

use self::silent::MetricsPort;
use crate::failure::{CliFailure, Result};
use crate::flags::ListItem;
use crate::print::{OutputFormat, show};
use crate::session::Session;
use crate::{escape, json};

/// Check all members of a cluster for what will cause trouble later
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The doctor changes nothing. If authentication is enabled, it needs a user with the role root. The exit status is 1 \
if a check finds a problem or can't be carried out.

Examples:
  stentorctl doctor
  stentorctl doctor --skip backups,disk -w json")]
pub(crate) struct DoctorArgs {
    /// Checks to leave out
    #[arg(long, value_name = "CHECK,...", value_delimiter = ',',
        value_parser = ListItem(EnumValueParser::<DoctorCheck>::new()))]
    skip: Vec<DoctorCheck>,
    #[command(flatten)]
    metrics_port: MetricsPort,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum DoctorCheck {
    /// Every member serves reads, can write, has no alarm, and has no one-way network link to another member
    Health,
    /// The number of voters is odd
    Voters,
    /// The history is compacted
    Compaction,
    /// No member has less history than the others; also shows how far back watches can start
    Watches,
    /// Less than 80 % of the quota is used, and the disk has room for a second copy of the store
    Quota,
    /// No certificate expires within 30 days
    Certificates,
    /// There is a recent snapshot
    Backups,
    /// Addresses that other machines can reach are protected
    Access,
    /// Writes are synced to disk, and the syncs are fast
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
    /// The affected members; empty if the finding is about the whole cluster.
    members: Vec<String>,
    message: String,
    /// Advice for the operator; empty unless this is a problem.
    advice: &'static str,
}

impl DoctorArgs {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        session.printer.require_simple_or_json()?;
        // Fail on invalid settings now, or the survey would report the members as unreachable.
        session.client()?;

        let cluster = survey::survey(session, self.metrics_port).await;
        let mut findings = Vec::new();
        for &check in DoctorCheck::value_variants() {
            let check_findings = if self.skip.contains(&check) {
                checks::skipped("left out with --skip")
            } else {
                checks::run(check, &cluster)
            };
            findings.extend(check_findings.into_iter().map(|finding| (check, finding)));
        }

        let problems = count_with_status(&findings, Status::Problem);
        let unknown = count_with_status(&findings, Status::Unknown);
        let passed = problems + unknown == 0;
        show(if session.printer.format == OutputFormat::Json {
            format_json(&findings, passed)
        } else {
            format_text(&findings)
        })?;

        if passed {
            Ok(())
        } else {
            Err(CliFailure::error(format!(
                "problems found: {problems}; checks without a result: {unknown}"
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

fn count_with_status(findings: &[(DoctorCheck, Finding)], status: Status) -> usize {
    findings
        .iter()
        .filter(|(_, finding)| finding.status == status)
        .count()
}

fn variant_name(variant: impl std::fmt::Debug) -> String {
    format!("{variant:?}").to_lowercase()
}

fn format_text(findings: &[(DoctorCheck, Finding)]) -> String {
    let mut out = String::new();
    for (check, finding) in findings {
        let status = variant_name(finding.status);
        let check = variant_name(check);
        let members = if finding.members.is_empty() {
            String::new()
        } else {
            finding.members.join(", ") + ": "
        };
        let message = escape::text(finding.message.trim_end());
        let _ = writeln!(out, "{status:9}{check:14}{members}{message}");

        for line in finding.advice.lines() {
            let _ = writeln!(out, "{:23}{line}", "");
        }
    }
    out
}

fn format_json(findings: &[(DoctorCheck, Finding)], passed: bool) -> String {
    #[derive(Serialize)]
    struct DoctorJson<'a> {
        passed: bool,
        findings: Vec<FindingJson<'a>>,
    }
    #[derive(Serialize)]
    struct FindingJson<'a> {
        check: String,
        status: String,
        members: &'a [String],
        message: &'a str,
        advice: String,
    }

    let findings = findings.iter().map(|(check, finding)| FindingJson {
        check: variant_name(check),
        status: variant_name(finding.status),
        members: &finding.members,
        message: finding.message.trim_end(),
        advice: finding.advice.replace('\n', " "),
    });
    json::line(DoctorJson {
        passed,
        findings: findings.collect(),
    })
}
