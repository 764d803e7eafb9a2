//! `status`: the members at a glance, from the doctor's survey.

use stentor_proto::etcdserverpb::StatusResponse;

use super::checks::FULL_PERCENT;
use super::survey::{Server, survey};
use crate::escape;
use crate::failure::{Exit, Failure, Result};
use crate::json::{Json, Object};
use crate::print::{Format, show, size};
use crate::session::Session;
use crate::table::Table;

/// Show all members, with their role, their health, and how full they are
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Finds the members through the endpoints, and asks each of them. The exit status is 1 if one is unhealthy or doesn't \
answer. `endpoint status` has more figures, and `doctor` checks for what will cause trouble later.")]
pub(crate) struct Args {
    /// Accepted without effect, since `endpoint status` needs it
    #[arg(long, hide = true)]
    cluster: bool,
}

impl Args {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        session.printer.refuse_all(&[Format::Fields, Format::Protobuf])?;
        // Invalid settings say nothing about the cluster.
        session.client()?;
        let cluster = survey(session).await;
        let mut table = Table::new(&["name", "role", "revision", "used", "health"]);
        cluster.servers.iter().for_each(|server| table.row(cells(server)));
        show(match session.printer.format {
            Format::Json => {
                let servers = Json::List(cluster.servers.iter().map(json).collect());
                let is_complete = Json::Bool(cluster.members.is_some());
                format!("{}\n", Object::default().with("servers", servers).with("has_all_members", is_complete))
            }
            Format::Table => table.to_string(),
            _ => table.plain(&[0, 1, 3, 4]),
        })?;
        if cluster.members.is_none() {
            eprintln!("These are only the given endpoints, since none of them has listed the members of a cluster.");
        }
        let mut statuses = cluster.servers.iter().filter_map(|server| server.status.as_ref().ok());
        if statuses.any(|status| percent(status) >= Some(FULL_PERCENT)) {
            eprintln!("Writes stop when the quota is full. `top` shows what fills it.");
        }
        match cluster.servers.iter().filter(|server| problem(server).is_some()).count() {
            0 => Ok(()),
            ill => Err(Failure::new(Exit::Error, format!("not healthy: {ill}; `doctor` says what to do"))),
        }
    }
}

fn problem(server: &Server) -> Option<&str> {
    server.illness.as_ref().or(server.status.as_ref().err()).map(|why| why.trim_end())
}

fn role(server: &Server) -> Option<&'static str> {
    server.status.as_ref().ok().map(|status| match status {
        _ if server.is_relay => "relay",
        _ if status.is_learner => "learner",
        _ if status.leader == status.header.unwrap_or_default().member_id => "leader",
        _ => "follower",
    })
}

/// Returns the used share of the quota, if the server reports one.
fn percent(status: &StatusResponse) -> Option<i64> {
    (status.db_size_quota > 0).then(|| status.db_size.saturating_mul(100) / status.db_size_quota)
}

fn cells(server: &Server) -> Vec<String> {
    let status = server.status.as_ref().ok();
    let used = |status: &StatusResponse| {
        let [used, quota] = [status.db_size, status.db_size_quota].map(|bytes| size(bytes.unsigned_abs()));
        percent(status).map_or_else(|| used.clone(), |percent| format!("{used} of {quota} ({percent} %)"))
    };
    let cells = [
        Some(server.name.clone()),
        role(server).map(str::to_owned),
        status.map(|status| status.header.unwrap_or_default().revision.to_string()),
        status.map(used),
        Some(escape::text(problem(server).unwrap_or("ok"))),
    ];
    cells.map(|cell| cell.unwrap_or_else(|| "?".to_owned())).into()
}

fn json(server: &Server) -> Json {
    let figure = |read: fn(&StatusResponse) -> i64| server.status.as_ref().map_or(Json::Null, |it| Json::Int(read(it)));
    Object::default()
        .with("name", Json::str(&server.name))
        .with("role", role(server).map_or(Json::Null, Json::str))
        .with("revision", figure(|status| status.header.unwrap_or_default().revision))
        .with("used_bytes", figure(|status| status.db_size))
        .with("quota_bytes", figure(|status| status.db_size_quota))
        .with("problem", problem(server).map_or(Json::Null, Json::str))
        .into()
}
