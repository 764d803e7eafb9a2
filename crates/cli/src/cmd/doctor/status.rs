//! `status`: the members at a glance, from the doctor's survey.

use serde::Serialize;

use super::checks::FULL_PERCENT;
use super::survey::{Server, survey};
use crate::failure::{Failure, Result};
use crate::print::{Format, show, size};
use crate::session::Session;
use crate::table::Table;
use crate::{escape, json};

/// Show all members, with their role, their health, and how full they are
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Finds the members through the endpoints, and asks each of them. The exit status is 1 if one is unhealthy or doesn't \
respond. `endpoint status` has more figures, and `doctor` checks for what will cause trouble later.")]
pub(crate) struct Args {
    /// Accepted without effect, since `endpoint status` needs it
    #[arg(long, hide = true)]
    cluster: bool,
}

impl Args {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        session
            .printer
            .refuse_all(&[Format::Fields, Format::Protobuf])?;
        // Invalid settings say nothing about the cluster.
        session.client()?;
        let cluster = survey(session).await;
        let servers: Vec<_> = cluster.servers.iter().map(Row::of).collect();
        let mut table = Table::new(&["name", "role", "revision", "used", "health"]);
        servers.iter().for_each(|server| table.row(server.cells()));
        show(match session.printer.format {
            Format::Json => json::line(Overview {
                servers: &servers,
                has_all_members: cluster.members.is_some(),
            }),
            Format::Table => table.to_string(),
            _ => table.plain(&[0, 1, 3, 4]),
        })?;
        if cluster.members.is_none() {
            eprintln!(
                "These are only the given endpoints, since none of them has listed the members of a cluster."
            );
        }
        if servers
            .iter()
            .any(|server| server.percent() >= Some(FULL_PERCENT))
        {
            eprintln!("Writes stop when the quota is full. `top` shows what fills it.");
        }
        match servers
            .iter()
            .filter(|server| server.problem.is_some())
            .count()
        {
            0 => Ok(()),
            unhealthy => Err(Failure::error(format!(
                "not healthy: {unhealthy}; `doctor` says what to do"
            ))),
        }
    }
}

#[derive(Serialize)]
struct Overview<'a> {
    servers: &'a [Row<'a>],
    has_all_members: bool,
}

/// The line for one server. Its role and figures are unknown if it doesn't respond.
#[derive(Serialize)]
struct Row<'a> {
    name: &'a str,
    role: Option<&'a str>,
    revision: Option<i64>,
    used_bytes: Option<i64>,
    quota_bytes: Option<i64>,
    problem: Option<&'a str>,
}

impl Row<'_> {
    fn of(server: &Server) -> Row<'_> {
        let status = server.status.as_ref().ok();
        Row {
            name: &server.name,
            role: status.map(|status| match status {
                _ if server.is_relay => "relay",
                _ if status.is_learner => "learner",
                _ if status.leader == status.header.unwrap_or_default().member_id => "leader",
                _ => "follower",
            }),
            revision: status.map(|status| status.header.unwrap_or_default().revision),
            used_bytes: status.map(|status| status.db_size),
            quota_bytes: status.map(|status| status.db_size_quota),
            problem: server
                .health_error
                .as_ref()
                .or(server.status.as_ref().err())
                .map(|why| why.trim_end()),
        }
    }

    /// Returns the used share of the quota, if the server reports one.
    fn percent(&self) -> Option<i64> {
        Some(self.used_bytes?.saturating_mul(100) / self.quota_bytes.filter(|quota| *quota > 0)?)
    }

    fn cells(&self) -> Vec<String> {
        let [used, quota] = [self.used_bytes, self.quota_bytes]
            .map(|bytes| bytes.map_or("?".to_owned(), |it| size(it.unsigned_abs())));
        vec![
            self.name.to_owned(),
            self.role.unwrap_or("?").to_owned(),
            self.revision
                .map_or("?".to_owned(), |revision| revision.to_string()),
            self.percent()
                .map(|percent| format!("{used} of {quota} ({percent} %)"))
                .unwrap_or(used),
            escape::text(self.problem.unwrap_or("ok")),
        ]
    }
}
