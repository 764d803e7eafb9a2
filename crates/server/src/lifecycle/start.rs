//! Starts a member: binds its sockets, opens its data, and repairs that if it is damaged.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::BoxFuture;
use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_node::{Damage, Dialer, Disks, Environment, Joined, StartError, Storage};
use stentor_relay::SourceCluster;
use stentor_transport::Url;
use tokio::time::Instant;

use super::data::{MemberData, MemoryData, OpenedData};
use super::discovery::discover;
use super::sockets::{self, Bound, ClientSockets, MemberSockets, bind};
use super::standby::{NO_JOURNAL, REPAIRING, Standby};
use super::tls::{self, Acceptor};
use super::wait::{RepairWait, warn_if_repair_stalls};
use super::{Error, Host, ServerFailure, journal, relay};
use crate::config::{Config, JournalConfig};
use crate::member::{Member, MemberOrigin, ServePeers};
use crate::ops::audit::AuditLog;
use crate::ops::metrics::MemberMetrics;
use crate::os::fd_limit::Connections;

/// While a member waits for a repair, the pause between two checks of its files is at least this many times the
/// duration of the last check. A check takes minutes for a large store.
const RECHECK_PAUSE_FACTOR: u32 = 10;

/// A member that has started, and the sockets that it doesn't serve yet.
pub(super) struct Started {
    pub(super) member: Member,
    pub(super) connections: Connections,
    pub(super) clients: ClientPorts,
    pub(super) metrics_only: Vec<Bound>,
    pub(super) peers: Vec<Bound>,
    pub(super) client_tls: Option<Acceptor>,
    pub(super) peer_tls: Option<Acceptor>,
}

/// The ports for clients, until the member serves them.
pub(super) enum ClientPorts {
    /// Nothing accepts connections yet.
    Bound(ClientSockets),
    /// A standby server refuses calls, and responds to health checks.
    OnStandby(Standby),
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
            config.clear_listen_urls();
            let mut data = MemoryData::new(disks.clone(), adapt);
            let host = Host {
                serve_peers,
                ..Host::default()
            };
            let damage = damage.map(|damage| StartError::Damaged(damage).into());

            let started = start(&mut config, &mut data, environment, &host, damage).await?;
            Ok(started.member)
        })
    }
}

/// Starts a member. `earlier_failure` is the damage or the removal that has ended the previous run, if any. Damaged data
/// is repaired first. Ports that the system chose are written to `config`. Cancel safe.
pub(super) async fn start(
    config: &mut Config,
    data: &mut dyn MemberData,
    mut environment: Environment,
    host: &Host,
    earlier_failure: Option<ServerFailure>,
) -> Result<Started, ServerFailure> {
    data.check_generation(config)?;
    let damage = match earlier_failure {
        Some(ServerFailure::Removed) => {
            data.make_room_once_added(config, &environment.dialer, host)
                .await?;
            None
        }
        damage => damage,
    };

    if let Some(journal) = config.journal.clone() {
        return start_on_journal(config, &journal, data, &environment, host, damage).await;
    }
    // A relay needs no repair. If its data is damaged, the caller deletes it, and the next run copies the source again.
    if config.relay.is_some() {
        return try_start(config, data, &environment, host, None).await;
    }

    let joined = data
        .complete_migration(config, &environment.dialer, host)
        .await?;

    let other_urls = other_peer_urls(config, data);
    config.needs_peer_sockets |= !other_urls.is_empty();
    // The dialer is set up first, since a repair also calls the other members.
    if let Some(dialer) = tls::dialer(config, &other_urls)? {
        environment.dialer = dialer;
    }

    // Unless damage is already known, try a normal start.
    let damage = match damage {
        Some(damage) => damage,
        None => match try_start(config, data, &environment, host, joined).await {
            Err(failure) if failure.is_damage() => failure,
            started => return started,
        },
    };

    // The warning runs alongside the repair, and never completes.
    let stall_warning = warn_if_repair_stalls(config.wait_cluster_ready_timeout, host);
    tokio::select! {
        biased;
        started = repair(config, data, &environment, host, damage) => started,
        never = stall_warning => match never {},
    }
}

/// Returns the peer URLs of the other members, as recorded with the data, or else from `--initial-cluster`.
fn other_peer_urls(config: &Config, data: &dyn MemberData) -> Vec<Url> {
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

/// Repairs and starts a damaged member. Alternates between waiting for the cluster to readmit the member, and checking
/// whether its own data has become readable again.
async fn repair(
    config: &mut Config,
    data: &mut dyn MemberData,
    environment: &Environment,
    host: &Host,
    mut damage: ServerFailure,
) -> Result<Started, ServerFailure> {
    let mut recheck_after = config.node.repair_timeout();
    loop {
        let wait = RepairWait {
            config,
            dialer: &environment.dialer,
            host,
            damage: &damage,
            recheck_after,
        };
        let joined = match data.rejoin(wait).await {
            // The repair itself ran into damage. Make the error final, since another repair would fail in the same way.
            Err(failure) if failure.is_damage() => return Err(damage.unrepaired(failure)),
            joined => joined?,
        };

        // If the cluster hasn't readmitted the member, this start only checks the existing data again.
        let is_recheck = joined.is_none();
        let begun = Instant::now();
        let failure = match try_start(config, data, environment, host, joined).await {
            Err(failure) if failure.is_damage() => failure,
            started => return started,
        };
        // Damage right after a repair ends this run, with one exception: if the repair kept the log and the log turns
        // out to be damaged too, repair again without it.
        let is_kept_log_damaged = damage.leaves_log_intact() && !failure.leaves_log_intact();
        if !is_recheck && !is_kept_log_damaged {
            return Err(failure);
        }

        damage = failure;
        let check_time = begun.elapsed();
        recheck_after = config
            .node
            .repair_timeout()
            .max(check_time * RECHECK_PAUSE_FACTOR);
    }
}

/// Makes one attempt to start a member on its current data. `joined` is set if the cluster has just readmitted the
/// member for a repair, or if it is a learner that comes from etcd.
async fn try_start(
    config: &mut Config,
    data: &mut dyn MemberData,
    environment: &Environment,
    host: &Host,
    mut joined: Option<Joined>,
) -> Result<Started, ServerFailure> {
    let metrics = MemberMetrics::new(config.metrics);
    let audit_log = open_audit_log(config, host, &metrics)?;
    let connections = sockets::connections(config)?;
    // Addresses are bound before the data is opened, which may take longer, so that conflicts are reported early.
    let mut sockets = MemberSockets::bind(config, host).await?;
    let client_tls = tls::for_clients(config)?;
    let peer_tls = tls::for_peers(config, host)?;

    let dialer = &environment.dialer;
    // A member without data asks the others before it creates a store, so that a refused start leaves none behind. Only
    // they can tell a new member from one that lost its disk, which could vote twice in a term if it started as new.
    let may_create = joined.is_none() && config.relay.is_none();
    let mut is_new = may_create && data.is_new(config)?;
    if is_new {
        joined = discover(config, data, dialer, host, &metrics, &mut sockets).await?;
        // The wait has no limit, so the operator may have restored a snapshot meanwhile.
        is_new = data.is_new(config)?;
        joined = joined.filter(|_| is_new);
    }

    let opened = open_data(config, data, dialer, joined.as_ref()).await?;
    if may_create && !is_new && opened.is_unclaimed {
        // An interrupted first start left files behind, so the discovery above was skipped.
        joined = discover(config, data, dialer, host, &metrics, &mut sockets).await?;
    }

    let clients = if opened.awaits_repair {
        // Receiving the store takes a while. Answer probes meanwhile, or a supervisor would kill the process.
        let detail = "receiving the data";
        let standby = Standby::start(
            config,
            &metrics,
            REPAIRING,
            detail,
            sockets.clients,
            Vec::new(),
        )?;
        ClientPorts::OnStandby(standby)
    } else {
        ClientPorts::Bound(sockets.clients)
    };

    let mut source = config.relay.as_ref().map(relay::source).transpose()?;
    if host.has_waiting_clients.swap(false, Ordering::Relaxed) {
        source = source.map(SourceCluster::with_waiting_clients);
    }

    // A store that belongs to no cluster yet needs its ids. A relay takes the cluster id of its source, which goes into
    // a clone of the settings because the next run may find another source.
    let mut config = Cow::Borrowed(&*config);
    if let Some(source) = &source
        && opened.is_unclaimed
    {
        let node = &mut config.to_mut().node;
        node.cluster_id = Some(relay::cluster_id(source).await);
        // A relay's store is only a copy, so it takes the place of no cluster.
        node.starts_afresh = true;
    }

    // Nothing is awaited from here on, so a cancelled start leaves no member behind.
    let origin = MemberOrigin::Raft {
        storage: opened.storage,
        joined: joined.as_ref(),
    };
    let member = Member::open(origin, &config, environment.clone(), metrics)?;
    Ok(Started {
        member: add_layers(member, source, audit_log),
        connections,
        clients,
        metrics_only: sockets.metrics_only,
        peers: sockets.peers,
        client_tls,
        peer_tls,
    })
}

/// Opens the member's data. If a repair keeps the log, opens only the log, with an empty store in memory.
async fn open_data(
    config: &Config,
    data: &mut dyn MemberData,
    dialer: &Dialer,
    joined: Option<&Joined>,
) -> Result<OpenedData, ServerFailure> {
    if let Some(joined) = joined
        && joined.kept_log.is_some()
    {
        // The intact log has all votes and acknowledgements of this member, so it may vote without a store.
        let empty_store = Arc::new(MemoryEngine::open(&Disk::new())?);
        return Ok(OpenedData {
            storage: data.open_log(config, empty_store)?,
            is_unclaimed: false,
            awaits_repair: true,
        });
    }

    let mut opened = data.open(config, dialer, joined).await?;
    // Only a member that rejoins for a repair is given a minimum position for its votes.
    let has_just_rejoined = joined.is_some_and(|joined| joined.min_vote_position.index > 0);
    opened.awaits_repair |= has_just_rejoined;
    Ok(opened)
}

/// Wraps a member's services in the relay layer and the audit log, if these are configured.
fn add_layers(
    mut member: Member,
    source: Option<SourceCluster>,
    audit_log: Option<AuditLog>,
) -> Member {
    if let Some(source) = source {
        member = relay::attach(member, source);
    }

    // The audit log is the outermost layer, so that it also records the calls that a relay forwards.
    if let Some(log) = audit_log {
        member = member.with_audit_log(log);
    }
    member
}

/// Starts a member on a journal, with a new local store whenever the present one turns out to be damaged.
async fn start_on_journal(
    config: &mut Config,
    journal: &JournalConfig,
    data: &mut dyn MemberData,
    environment: &Environment,
    host: &Host,
    mut damage: Option<ServerFailure>,
) -> Result<Started, ServerFailure> {
    loop {
        match try_start_on_journal(config, journal, data, environment, host, damage.as_ref()).await
        {
            Err(failure) if failure.is_damage() => damage = Some(failure),
            started => return started,
        }
    }
}

/// Starts a member on a journal. Its local store is emptied first if there is `damage`.
async fn try_start_on_journal(
    config: &mut Config,
    journal: &JournalConfig,
    data: &mut dyn MemberData,
    environment: &Environment,
    host: &Host,
    damage: Option<&ServerFailure>,
) -> Result<Started, ServerFailure> {
    let metrics = MemberMetrics::new(config.metrics);
    let audit_log = open_audit_log(config, host, &metrics)?;
    let connections = sockets::connections(config)?;
    let client_tls = tls::for_clients(config)?;

    let clients = ClientSockets::bind(config).await?;
    clients.record_ports(config);
    let metrics_only = bind(&config.listen_metrics_urls).await?;

    // The database may be down, and reading the store from it takes a while, so standby servers answer probes
    // meanwhile. There are two, since the member takes over the metrics sockets before the client sockets.
    let detail = "its log says why if this takes long";
    let client_standby = Standby::start(config, &metrics, NO_JOURNAL, detail, clients, Vec::new())?;
    let metrics_standby = Standby::start(
        config,
        &metrics,
        NO_JOURNAL,
        detail,
        ClientSockets::default(),
        metrics_only,
    )?;

    let origin = journal::open(config, journal, data, environment, host, damage).await?;
    // On a journal, --force-new-cluster accepts a loss of data. That applies once, and not to later runs.
    config.node.force_new_cluster = false;

    metrics_standby.stop().await;
    let metrics_only = bind(&config.listen_metrics_urls).await?;

    // Nothing is awaited from here on, so a cancelled start leaves no member behind.
    let member = Member::open(origin, config, environment.clone(), metrics)?;
    Ok(Started {
        member: add_layers(member, None, audit_log),
        connections,
        clients: ClientPorts::OnStandby(client_standby),
        metrics_only,
        peers: Vec::new(),
        client_tls,
        peer_tls: None,
    })
}

fn open_audit_log(
    config: &Config,
    host: &Host,
    metrics: &MemberMetrics,
) -> Result<Option<AuditLog>, ServerFailure> {
    let audit_log = match &config.audit {
        Some(settings) => Some(AuditLog::open(settings, &metrics.audit)?),
        None => None,
    };

    *host.reopen_audit_log.lock() = audit_log.as_ref().map(|log| Box::new(log.reopener()) as _);
    Ok(audit_log)
}
