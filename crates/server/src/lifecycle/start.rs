//! Starts a member: binds its sockets, opens its data, and repairs that if it is damaged.

use std::borrow::Cow;
use std::sync::Arc;

use futures::future::{BoxFuture, Either};
use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_node::{Damage, Disks, Environment, Joined, StartError, Storage};
use stentor_transport::Url;
use tokio::time::Instant;

use super::data::{Data, Memory, Opened};
use super::discovery::discover;
use super::sockets::{self, Bound, ClientSockets, bind, bind_peers};
use super::standby::{NO_DATA, NO_JOURNAL, REPAIRING, Standby};
use super::tls::{self, Acceptor};
use super::wait::{Wait, explain_delay};
use super::{Error, Failure, Host, journal, relay};
use crate::config::{Config, InitialClusterState, JournalConfig};
use crate::member::{Member, Origin, ServePeers};
use crate::ops::audit::AuditLog;
use crate::ops::metrics::Metrics;
use crate::os::fd_limit::Connections;

/// Factor by which the wait for a repair exceeds the last check of the files, which takes minutes for a large store.
const WAIT_PER_CHECK: u32 = 10;

/// A member that has started, and the sockets that it doesn't serve yet.
pub(super) struct Started {
    pub(super) member: Member,
    pub(super) connections: Connections,
    pub(super) clients: Either<ClientSockets, Standby>,
    pub(super) metrics_only: Vec<Bound>,
    pub(super) peers: Vec<Bound>,
    pub(super) client_tls: Option<Acceptor>,
    pub(super) peer_tls: Option<Acceptor>,
}

impl Member {
    /// Starts a member on disks in memory, by the same code as a [`Server`](super::Server), but without sockets. A new
    /// member first asks the others. A damaged one waits until it may rejoin, and then starts empty. Cancel safe.
    ///
    /// `damage` is what was reported while the member last ran, if anything. `adapt` may replace parts of the storage.
    ///
    /// # Errors
    /// Returns an [`Error`] if the member can't be started.
    pub fn start<'a>(
        disks: &'a Disks,
        config: &'a Config,
        environment: Environment,
        damage: Option<Damage>,
        adapt: &'a (dyn Fn(Storage) -> Storage + Sync),
    ) -> BoxFuture<'a, Result<Member, Error>> {
        Member::start_with_peers(disks, config, environment, damage, adapt, None)
    }

    /// Like [`Member::start`]. A member that waits without data also responds to the others, through `serve_peers`.
    ///
    /// # Errors
    /// Returns an [`Error`] if the member can't be started.
    pub fn start_with_peers<'a>(
        disks: &'a Disks,
        config: &'a Config,
        environment: Environment,
        damage: Option<Damage>,
        adapt: &'a (dyn Fn(Storage) -> Storage + Sync),
        serve_peers: Option<ServePeers>,
    ) -> BoxFuture<'a, Result<Member, Error>> {
        Box::pin(async move {
            let mut config = config.clone();
            let mut data = Memory::new(disks.clone(), adapt);
            let host = Host {
                serve_peers,
                ..Host::default()
            };
            config.clear_listen_urls();
            let damage = damage.map(|damage| StartError::Damaged(damage).into());
            Ok(start(&mut config, &mut data, environment, &host, damage)
                .await?
                .member)
        })
    }
}

/// Starts a member. Its data is repaired first if the previous run has ended with `damage`, or if it turns out to be
/// damaged. Ports that the system has chosen are written to `config`. Cancel safe.
pub(super) async fn start(
    config: &mut Config,
    data: &mut dyn Data,
    mut environment: Environment,
    host: &Host,
    mut damage: Option<Failure>,
) -> Result<Started, Failure> {
    if let Some(journal) = config.journal.clone() {
        loop {
            match attempt_on_journal(config, &journal, data, &environment, host, damage.as_ref())
                .await
            {
                Err(failure) if failure.is_damage() => damage = Some(failure),
                started => return started,
            }
        }
    }
    // A damaged copy is replaced, and not repaired.
    if config.relay.is_some() {
        return attempt(config, data, &environment, host, None).await;
    }

    let others = other_peer_urls(config, data);
    config.needs_peer_sockets |= !others.is_empty();
    // The dialer is set up first, since a repair also calls the other members.
    if let Some(dialer) = tls::dialer(config, &others)? {
        environment.dialer = dialer;
    }

    let damage = match damage {
        Some(damage) => damage,
        None => match attempt(config, data, &environment, host, None).await {
            Err(failure) if failure.is_damage() => failure,
            started => return started,
        },
    };
    let delay = explain_delay(config.wait_cluster_ready_timeout, host);
    tokio::select! {
        biased;
        started = repair(config, data, &environment, host, damage) => started,
        never = delay => match never {},
    }
}

/// Returns the peer URLs of the other members. `--initial-cluster` counts only until the data has them.
fn other_peer_urls(config: &Config, data: &dyn Data) -> Vec<Url> {
    if config.node.force_new_cluster {
        return Vec::new();
    }
    if let Some(recorded) = data.other_peer_urls(config) {
        return recorded.iter().flat_map(|url| Url::parse(url)).collect();
    }

    let mut initial = config.node.initial_cluster.clone();
    initial.remove(&config.node.name);
    initial.into_values().flatten().collect()
}

/// Starts a member once its data is replaced, or has become readable again.
async fn repair(
    config: &mut Config,
    data: &mut dyn Data,
    environment: &Environment,
    host: &Host,
    mut damage: Failure,
) -> Result<Started, Failure> {
    let mut recheck_after = config.node.repair_timeout();
    loop {
        let joined = match data
            .rejoin(Wait {
                config,
                dialer: &environment.dialer,
                host,
                damage: &damage,
                recheck_after,
            })
            .await
        {
            // Another repair would fail in the same way.
            Err(failure) if failure.is_damage() => return Err(damage.unrepaired(failure)),
            joined => joined?,
        };
        // Without a repair, the data is only checked again. Damage right after a repair ends this run, unless it calls
        // for a larger repair.
        let is_check = joined.is_none();
        let begun = Instant::now();
        match attempt(config, data, environment, host, joined).await {
            Err(failure) if failure.is_damage() && is_check => damage = failure,
            // The log that was to be kept is damaged too.
            Err(failure)
                if failure.is_damage()
                    && damage.leaves_log_intact()
                    && !failure.leaves_log_intact() =>
            {
                damage = failure
            }
            started => return started,
        }
        recheck_after = config
            .node
            .repair_timeout()
            .max(begun.elapsed() * WAIT_PER_CHECK);
    }
}

/// Starts a member on its data as it is. `joined` is the result of a repair.
async fn attempt(
    config: &mut Config,
    data: &mut dyn Data,
    environment: &Environment,
    host: &Host,
    mut joined: Option<Joined>,
) -> Result<Started, Failure> {
    let metrics = Metrics::new(config.metrics);
    let audit_log = open_audit_log(config, host, &metrics)?;
    let connections = sockets::connections(config)?;
    // Addresses are bound before the data is opened, which may take longer, so that conflicts are reported early.
    let mut clients = ClientSockets::bind(config).await?;
    // The member announces its client URLs when it starts, and a later bind must get the same ports.
    clients.record_ports(config);
    let mut metrics_only = bind(&config.listen_metrics_urls).await?;
    let peer_listener = host.peer_listener.lock().take();
    let mut peers = match peer_listener {
        Some(listener) => vec![sockets::adopt_peer_listener(config, listener)?],
        None => bind_peers(config).await?,
    };
    let client_tls = tls::for_clients(config)?;
    let peer_tls = tls::for_peers(config, host)?;

    let dialer = &environment.dialer;
    let mut is_new = joined.is_none() && data.is_new(config)?;
    // The other members are asked first, so that a refused start leaves no files behind. Only they can tell a new
    // member from one that has lost its disk, and that could vote twice in a term if it started as new.
    if is_new && config.initial_cluster_state == InitialClusterState::Auto {
        let standby = Standby::start(
            config,
            &metrics,
            NO_DATA,
            "waiting for the other members",
            clients,
            metrics_only,
        )?;
        joined = discover(config, dialer, host, &metrics, &mut peers).await?;
        standby.stop().await;
        clients = ClientSockets::bind(config).await?;
        metrics_only = bind(&config.listen_metrics_urls).await?;
        // The wait has no limit, so the operator may have restored a snapshot meanwhile.
        is_new = data.is_new(config)?;
        joined = joined.filter(|_| is_new);
    } else if is_new {
        joined = discover(config, dialer, host, &metrics, &mut peers).await?;
    }
    let has_rejoined = joined.as_ref().is_some_and(|joined| joined.floor.index > 0);
    let Opened {
        storage,
        is_unclaimed,
        awaits_repair,
    } = match joined.as_ref().and_then(|joined| joined.kept_log) {
        Some(_) => {
            // The intact log has all votes and acknowledgements of this member, so it may vote without a store.
            let storage = data.open_log(config, Arc::new(MemoryEngine::open(&Disk::new())?))?;
            Opened {
                storage,
                is_unclaimed: false,
                awaits_repair: true,
            }
        }
        None => data.open(config, dialer, joined.is_some()).await?,
    };
    // Receiving the store takes a while, and a supervisor would end that if its probes got no response.
    let clients = match has_rejoined || awaits_repair {
        true => Either::Right(Standby::start(
            config,
            &metrics,
            REPAIRING,
            "receiving the data",
            clients,
            Vec::new(),
        )?),
        false => Either::Left(clients),
    };
    let source = config.relay.as_ref().map(relay::source).transpose()?;
    // The next run may find another source.
    let mut config = Cow::Borrowed(&*config);
    if joined.is_none() && is_unclaimed {
        if let Some(source) = &source {
            // The responses of a relay carry the ID of the source.
            let id = relay::cluster_id(source).await;
            config.to_mut().node.cluster_id = Some(id);
        } else if !is_new {
            // An earlier start was interrupted.
            joined = discover(&config, dialer, host, &metrics, &mut peers).await?;
        }
    }

    // Nothing is awaited from here on, so a cancelled start leaves no member behind.
    let origin = Origin::Raft {
        storage,
        joined: joined.as_ref(),
    };
    let mut member = Member::open(origin, &config, environment.clone(), metrics)?;
    if let Some(source) = source {
        member = relay::attach(member, source);
    }
    // The audit log is the outermost layer, so that it also records the calls that a relay forwards.
    if let Some(log) = audit_log {
        member = member.with_audit_log(log);
    }
    Ok(Started {
        member,
        connections,
        clients,
        metrics_only,
        peers,
        client_tls,
        peer_tls,
    })
}

/// Starts a member on a journal. Its cache is emptied first if there is `damage`.
async fn attempt_on_journal(
    config: &mut Config,
    journal: &JournalConfig,
    data: &mut dyn Data,
    environment: &Environment,
    host: &Host,
    damage: Option<&Failure>,
) -> Result<Started, Failure> {
    let metrics = Metrics::new(config.metrics);
    let audit_log = open_audit_log(config, host, &metrics)?;
    let connections = sockets::connections(config)?;
    let client_tls = tls::for_clients(config)?;
    let clients = ClientSockets::bind(config).await?;
    clients.record_ports(config);
    let metrics_only = bind(&config.listen_metrics_urls).await?;

    // The database may be down, and reading the store from it takes a while. Probes must get a response meanwhile.
    let standby = |clients, metrics_only| {
        Standby::start(
            config,
            &metrics,
            NO_JOURNAL,
            "its log says why if this takes long",
            clients,
            metrics_only,
        )
    };
    let for_clients = standby(clients, Vec::new())?;
    let for_metrics = standby(
        ClientSockets {
            grpc: Vec::new(),
            http: Vec::new(),
        },
        metrics_only,
    )?;
    let origin = journal::open(config, journal, data, environment, host, damage).await?;
    // Later runs must not accept another loss.
    config.node.force_new_cluster = false;
    for_metrics.stop().await;
    let metrics_only = bind(&config.listen_metrics_urls).await?;

    // Nothing is awaited from here on, so a cancelled start leaves no member behind.
    let mut member = Member::open(origin, config, environment.clone(), metrics)?;
    if let Some(log) = audit_log {
        member = member.with_audit_log(log);
    }
    let clients = Either::Right(for_clients);
    let peers = Vec::new();
    Ok(Started {
        member,
        connections,
        clients,
        metrics_only,
        peers,
        client_tls,
        peer_tls: None,
    })
}

fn open_audit_log(
    config: &Config,
    host: &Host,
    metrics: &Metrics,
) -> Result<Option<AuditLog>, Failure> {
    let audit_log = config
        .audit
        .as_ref()
        .map(|settings| AuditLog::open(settings, &metrics.audit))
        .transpose()?;
    *host.reopen_audit_log.lock() = audit_log.as_ref().map(|log| Box::new(log.reopener()) as _);
    Ok(audit_log)
}
