//! Finds the members of the cluster, and asks each of them about itself.

use std::time::SystemTime;

use futures::future::{LocalBoxFuture, join_all};
use stentor_client::raw::{Client, Error};
use stentor_proto::etcdserverpb::{
    AuthStatusRequest, Member, MemberListRequest, StatusRequest, StatusResponse,
};
use stentor_proto::introspectionpb::{
    CertificateFile, DiagnosticsRequest, DiagnosticsResponse, ReplicationRequest,
};
use stentor_proto::{EtcdError, relaypb};

use crate::cmd::health::{self, is_on_journal};
use crate::cmd::{UNIMPLEMENTED, cert};
use crate::failure::text;
use crate::moment::unix_ms;
use crate::session::Session;

/// The collected facts about a cluster.
#[derive(Debug, Default)]
pub(super) struct Cluster {
    /// Every member, and every given endpoint that isn't one.
    pub(super) servers: Vec<Server>,
    /// The members, if a server has listed them.
    pub(super) members: Option<Vec<Member>>,
    /// Names of the members on a journal that weren't examined, since they can't be told from others by their URLs.
    pub(super) out_of_reach: Vec<String>,
    /// The certificate of this client.
    pub(super) own_certificate: Option<CertificateFile>,
    /// The time on this machine.
    pub(super) now_unix_ms: u64,
}

impl Cluster {
    /// Returns whether the log is in a database.
    pub(super) fn has_journal(&self) -> bool {
        self.members.iter().flatten().any(is_on_journal)
    }
}

/// A member or a relay.
#[derive(Clone, Debug)]
pub(super) struct Server {
    pub(super) name: String,
    /// The reason if it is unhealthy.
    pub(super) health_error: Option<String>,
    pub(super) is_relay: bool,
    /// The member's status, or why it is unknown.
    pub(super) status: Result<StatusResponse, String>,
    pub(super) diagnostics: Result<DiagnosticsResponse, String>,
    /// Free space on its disk in bytes, if known.
    pub(super) free_bytes: Option<u64>,
    /// The times on this machine between which the server has read its clock.
    pub(super) asked_unix_ms: (u64, u64),
    /// The members that it knows.
    pub(super) members: Option<Vec<Member>>,
}

impl Server {
    pub(super) fn unreachable(name: &str, why: String) -> Server {
        let unknown = "not reached".to_owned();
        Server {
            name: name.to_owned(),
            health_error: Some(why),
            is_relay: false,
            status: Err(unknown.clone()),
            diagnostics: Err(unknown),
            free_bytes: None,
            asked_unix_ms: (0, 0),
            members: None,
        }
    }

    /// Returns the ids of its cluster and of itself, if it is a member that has responded.
    fn ids(&self) -> Option<(u64, u64)> {
        let header = self
            .status
            .as_ref()
            .ok()
            .filter(|_| !self.is_relay)?
            .header?;
        Some((header.cluster_id, header.member_id))
    }
}

pub(super) async fn survey(session: &Session) -> Cluster {
    let mut given = join_all(
        session
            .endpoints
            .iter()
            .map(|endpoint| examine(session, endpoint)),
    )
    .await;
    // A healthy member has the current list.
    let listing = given
        .iter()
        .filter(|server| server.members.is_some())
        .min_by_key(|server| server.health_error.is_some());
    let cluster_id = listing.and_then(Server::ids).map(|(cluster, _)| cluster);
    let members = listing.and_then(|server| server.members.clone());
    let mut servers = Vec::new();
    let mut out_of_reach = Vec::new();
    if let (Some(cluster_id), Some(members)) = (cluster_id, &members) {
        let (hidden, reachable): (Vec<_>, Vec<_>) = members.iter().partition(|member| {
            shares_urls(member, members)
                && !given
                    .iter()
                    .any(|server| server.ids() == Some((cluster_id, member.id)))
        });
        out_of_reach = hidden
            .into_iter()
            .map(|member| health::member_name(member.id, &member.name))
            .collect();
        servers = join_all(
            reachable
                .into_iter()
                .map(|member| find(session, &given, cluster_id, member)),
        )
        .await;
        given.retain(|server| {
            !members
                .iter()
                .any(|member| stands_for(server, cluster_id, member))
        });
        for foreign in given.iter_mut().filter(|server| server.ids().is_some()) {
            foreign.health_error =
                Some("it is not a member of the same cluster as the other endpoints".to_owned());
        }
    }
    servers.extend(given);
    servers.sort_by(|a, b| a.name.cmp(&b.name));
    let own_certificate = session.certificate().map(|path| CertificateFile {
        path: path.to_owned(),
        expires_unix_ms: cert::expiry(path.as_ref()).map_or(0, unix_ms),
    });
    Cluster {
        servers,
        members,
        out_of_reach,
        own_certificate,
        now_unix_ms: unix_ms(SystemTime::now()),
    }
}

/// Returns whether a member on a journal advertises the same URLs as another one, such as that of a load balancer.
fn shares_urls(member: &Member, all: &[Member]) -> bool {
    is_on_journal(member)
        && all
            .iter()
            .any(|other| other.id != member.id && other.client_ur_ls == member.client_ur_ls)
}

/// Returns whether a given endpoint is this member, or has failed at one of its addresses.
fn stands_for(server: &Server, cluster_id: u64, member: &Member) -> bool {
    let is_listed = || {
        member
            .client_ur_ls
            .iter()
            .any(|url| address(url) == address(&server.name))
    };
    server.ids().map_or_else(
        || !server.is_relay && is_listed(),
        |ids| ids == (cluster_id, member.id),
    )
}

fn address(url: &str) -> &str {
    url.split_once("://")
        .map_or(url, |(_, address)| address)
        .trim_end_matches('/')
}

/// Examines a member at the first address at which it responds. A given endpoint is preferred, since it may be a
/// tunnel.
async fn find(session: &Session, given: &[Server], cluster_id: u64, member: &Member) -> Server {
    let name = health::member_name(member.id, &member.name);
    let ids = Some((cluster_id, member.id));
    let mut tried: Vec<Server> = given
        .iter()
        .filter(|server| stands_for(server, cluster_id, member))
        .cloned()
        .collect();
    if !tried.iter().any(|server| server.ids() == ids) {
        let is_new = |url: &&String| {
            !tried
                .iter()
                .any(|server| address(&server.name) == address(url))
        };
        let others = join_all(
            member
                .client_ur_ls
                .iter()
                .filter(is_new)
                .map(|url| examine(session, url)),
        )
        .await;
        tried.extend(others);
    }
    match tried.into_iter().min_by_key(|server| server.ids() != ids) {
        None => Server::unreachable(&name, "it was added, but has never started".to_owned()),
        Some(other) if other.status.is_ok() && other.ids() != ids => Server::unreachable(
            &name,
            format!("another server responds at its client URL {}", other.name),
        ),
        Some(server) => Server { name, ..server },
    }
}

fn examine<'a>(session: &'a Session, endpoint: &'a str) -> LocalBoxFuture<'a, Server> {
    Box::pin(async move {
        match health::connect(session, endpoint).await {
            Ok(client) => ask(&client, endpoint).await,
            Err(why) => Server::unreachable(endpoint, why),
        }
    })
}

async fn ask(client: &Client, endpoint: &str) -> Server {
    let timed = async {
        let before = unix_ms(SystemTime::now());
        (
            client.call(DiagnosticsRequest {}).await,
            (before, unix_ms(SystemTime::now())),
        )
    };
    let ((diagnostics, asked_unix_ms), status, relay, list, details, (_, health_error)) = tokio::join!(
        timed,
        client.call(StatusRequest {}),
        client.call(relaypb::StatusRequest {}),
        client.call(MemberListRequest {
            linearizable: false
        }),
        client.call(ReplicationRequest { details: true }),
        health::probe(client),
    );
    let mut diagnostics = diagnostics.map_err(reason);
    let status = status.map_err(reason);
    let is_relay = relay.is_ok();
    if let (true, Ok(own)) = (is_relay, &mut diagnostics) {
        // A relay leaves authentication to its source.
        match client.call(AuthStatusRequest {}).await {
            Ok(source) => own.auth_enabled = source.enabled,
            Err(error) => diagnostics = Err(reason(error)),
        }
    }
    let health_error = match &status {
        // A learner refuses the probe.
        Ok(status) if status.is_learner => {
            Some(status.errors.join(", ")).filter(|errors| !errors.is_empty())
        }
        _ => health_error,
    };
    let members = list
        .ok()
        .filter(|_| !is_relay && status.is_ok())
        .map(|list| list.members);
    let own = details.ok().and_then(|all| {
        let id = all.header?.member_id;
        all.members
            .into_iter()
            .find(|member| member.id == id)?
            .details
    });
    let free_bytes = own
        .filter(|own| !is_relay && own.disk_bytes > 0)
        .map(|own| own.disk_free_bytes);
    Server {
        name: endpoint.to_owned(),
        health_error,
        is_relay,
        status,
        diagnostics,
        free_bytes,
        asked_unix_ms,
        members,
    }
}

fn reason(error: Error) -> String {
    match error {
        Error::Server {
            code: UNIMPLEMENTED,
            ..
        } => "only Stentor reports this".to_owned(),
        Error::Etcd(EtcdError::PermissionDenied) => {
            "this check needs a user with the role root".to_owned()
        }
        other => text(&other),
    }
}
