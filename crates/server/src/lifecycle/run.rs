//! One run of a member: starts it, serves its sockets, and stops it.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::BoxFuture;
use stentor_node::{Environment, Halt, StartError};
use stentor_transport::{ConnectionLimit, Port};
use tokio::time::timeout;
use tracing::info;

use super::data::MemberData;
use super::sockets::{Bound, ClientSockets, attach};
use super::start::{ClientPorts, Started, start};
use super::tls::Acceptor;
use super::{Host, Lifecycle, ServerFailure, relay, root_password, tls};
use crate::config::Config;
use crate::member::Member;

/// Runs the member until it is stopped, removed from its cluster, or fails. `earlier_failure` has ended the
/// previous run, if there was one.
pub(super) fn run<'a>(
    config: &'a mut Config,
    data: &'a mut dyn MemberData,
    environment: &'a Environment,
    host: &'a Host,
    earlier_failure: Option<ServerFailure>,
) -> BoxFuture<'a, Result<(), ServerFailure>> {
    Box::pin(async move {
        let environment = Environment {
            stop_opening: host.stop.clone(),
            ..environment.clone()
        };

        let started = tokio::select! {
            // Poll the start first, so that a failed repair is reported even during a shutdown.
            biased;
            started = start(config, data, environment, host, earlier_failure) => match started {
                Err(ServerFailure::Member(StartError::Stopped)) => return Ok(()),
                started => started?,
            },
            () = host.stop.cancelled() => return Ok(()),
        };

        serve(config, data, host, started).await
    })
}

/// Opens a started member's ports step by step, serves until the run ends, and then stops the member.
async fn serve(
    config: &Config,
    data: &dyn MemberData,
    host: &Host,
    started: Started,
) -> Result<(), ServerFailure> {
    let Started {
        member,
        connections,
        clients,
        metrics_only,
        peers,
        client_tls,
        peer_tls,
    } = started;

    let node = member.node.clone();
    let metrics = &member.metrics.transport;
    *host.node.lock() = Arc::downgrade(&node);
    let _expiry = tls::watch_expiry(config, metrics);
    let run = MemberRun {
        config,
        data,
        host,
        member: &member,
        client_limit: ConnectionLimit::new(Port::Clients, connections.clients, metrics),
        peer_limit: ConnectionLimit::new(Port::Members, connections.members, metrics),
        metrics_limit: ConnectionLimit::new(Port::Metrics, connections.metrics, metrics),
        client_tls,
        peer_tls,
    };

    let mut has_served = false;
    let serving = async {
        let joining = async {
            // Probes and metrics come first, since the later steps wait for other members without a time limit.
            run.serve_metrics(metrics_only)?;
            run.serve_peers(peers).await?;
            run.catch_up().await?;
            run.apply_root_password().await
        };
        member.while_starting(joining).await?;
        run.finish_start().await?;

        // Clients come last: until the member has caught up, its data may differ from the cluster's.
        run.serve_clients(clients).await?;
        has_served = true;
        run.announce_ready();
        // This never returns, so `serving` only ends with an error.
        match data.keep_recording(config, &node).await {}
    };
    let mut is_removed = false;
    let mut ended = tokio::select! {
        failed = serving => failed,
        () = host.stop.cancelled() => Ok(()),
        () = node.membership.removed() => {
            is_removed = true;
            Ok(())
        }
        () = member.tasks.panicked() => Err(ServerFailure::Panicked),
        failure = run.failed() => Err(failure),
        failure = relay::copy(&member) => Err(failure),
    };

    host.state.send_replace(Lifecycle::Starting);
    if has_served {
        run.step_down().await;
    } else if is_removed && data.may_be_added_again(config) {
        // A removal ends a member that serves. But this one was started afterwards, and may be meant to return.
        ended = Err(ServerFailure::Removed);
    }

    // The store can only be written before the member stops.
    let migrated_to = ended.as_ref().err().and_then(relay::migrated_to);
    if let Some(cluster_id) = migrated_to {
        match relay::change_cluster(&node, data, cluster_id) {
            Ok(()) => host
                .has_waiting_clients
                .store(has_served, Ordering::Relaxed),
            Err(failure) => ended = Err(failure),
        }
    }

    // Wait for the member's tasks in either case, since exiting while they use the store could crash the process.
    // Calls that wait for the old source of a relay can't finish, so they get no time for that.
    if host.should_abort.load(Ordering::Relaxed) || migrated_to.is_some() {
        member.abort().await;
    } else if !member.stop().await {
        info!("aborted unfinished calls");
    }

    // Record damage after the stop, to include damage that the last calls found.
    data.note_damage(&node);
    ended
}

/// A started member, with the steps to start and stop serving.
struct MemberRun<'a> {
    config: &'a Config,
    data: &'a dyn MemberData,
    host: &'a Host,
    member: &'a Member,
    client_limit: ConnectionLimit,
    peer_limit: ConnectionLimit,
    metrics_limit: ConnectionLimit,
    client_tls: Option<Acceptor>,
    peer_tls: Option<Acceptor>,
}

impl MemberRun<'_> {
    fn serve_metrics(&self, sockets: Vec<Bound>) -> Result<(), ServerFailure> {
        let server = &self.member.clients;
        let app = self.member.metrics_app();
        let tls = self.client_tls.as_ref();
        Ok(attach(server, sockets, &self.metrics_limit, &app, tls)?)
    }

    /// Checks the data, and then serves the other members.
    async fn serve_peers(&self, sockets: Vec<Bound>) -> Result<(), ServerFailure> {
        let Member {
            node,
            peers,
            peer_app,
            ..
        } = self.member;

        // Record the member's ids before accepting messages from peers. Until the file `identity` has the ids, lost
        // files look like an interrupted first start, and would be recreated without their votes and entries.
        self.data.claim(node)?;
        node.check_against_others().await?;

        let tls = self.peer_tls.as_ref();
        Ok(attach(peers, sockets, &self.peer_limit, peer_app, tls)?)
    }

    /// Waits until the member has the data of its cluster. The leader sends its entries to the peer sockets, so those
    /// must be served first.
    async fn catch_up(&self) -> Result<(), ServerFailure> {
        let node = &self.member.node;

        let mut caught_up = pin!(node.leadership.caught_up());
        match timeout(self.config.wait_cluster_ready_timeout, &mut caught_up).await {
            Ok(caught_up) => caught_up?,
            Err(_) => {
                self.host.state.send_replace(Lifecycle::Waiting);
                caught_up.await?;
            }
        }
        Ok(())
    }

    async fn apply_root_password(&self) -> Result<(), ServerFailure> {
        match &self.config.root_password {
            Some(password) => root_password::apply(&self.member.node, password).await,
            None => Ok(()),
        }
    }

    /// Waits for a relay's first copy, and records that the member has its data.
    async fn finish_start(&self) -> Result<(), ServerFailure> {
        let node = &self.member.node;
        relay::ready(self.member).await?;

        self.data.record(node);
        self.data.begin_serving(self.config)?;
        self.config.warn_about_quota(node.view().used_bytes());
        Ok(())
    }

    async fn serve_clients(&self, ports: ClientPorts) -> Result<(), ServerFailure> {
        let sockets = match ports {
            ClientPorts::Bound(sockets) => sockets,
            ClientPorts::OnStandby(standby) => {
                standby.stop().await;
                ClientSockets::bind(self.config).await?
            }
        };

        // If HTTP has its own sockets, the main sockets serve only gRPC.
        let main_app = if sockets.http.is_empty() {
            self.member.app()
        } else {
            self.member.grpc_app()
        };
        let http_app = self.member.app().with_local_grpc_only();

        let server = &self.member.clients;
        let tls = self.client_tls.as_ref();
        attach(server, sockets.grpc, &self.client_limit, &main_app, tls)?;
        attach(server, sockets.http, &self.client_limit, &http_app, tls)?;
        server.serve(self.host.port.listen(), main_app);

        self.member.set_serving().await;
        Ok(())
    }

    /// Tells the operator and the [`Server`](super::Server) that clients are served.
    fn announce_ready(&self) {
        let node = &self.member.node;
        let urls: Vec<_> = self
            .config
            .listen_client_urls
            .iter()
            .map(ToString::to_string)
            .collect();

        info!(
            revision = node.view().revision().get(),
            cluster_id = format!("{:x}", node.identity().cluster_id),
            member_id = format!("{:x}", node.identity().member_id),
            urls = urls.join(","),
            "ready to serve client requests"
        );
        if let Some(url) = self.config.console_url() {
            info!("the console is at {url}");
        }

        *self.host.client_urls.lock() = urls;
        self.host.state.send_replace(Lifecycle::Serving);
    }

    /// Waits for damage or a permanent write failure. With `--read-only-after-disk-failure`, only damage and an internal
    /// error end the wait.
    async fn failed(&self) -> ServerFailure {
        let node = &self.member.node;
        let halt = if self.config.read_only_after_disk_failure {
            let internal = async { Some(node.writes.failed().await).filter(Halt::is_internal) };
            tokio::select! {
                damage = node.integrity.damaged() => Halt::Damaged(damage),
                Some(halt) = internal => halt,
            }
        } else {
            node.writes.failed().await
        };

        self.data.note_damage(node);
        halt.into()
    }

    /// Hands leadership to another member, and makes health checks fail. Call this before the peer connections close.
    async fn step_down(&self) {
        let node = &self.member.node;
        let time_limit = self.config.node.hand_over_time();

        // Only the leader knows how much time leases have left, so it records that before it hands over.
        node.leases.checkpoint(time_limit).await;
        node.leadership.hand_over(time_limit).await;

        self.member.set_stopping().await;
        self.data.record(node);
    }
}
