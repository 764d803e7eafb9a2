//! One run of a member: starts it, serves its sockets, and stops it.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::{BoxFuture, Either};
use stentor_node::{Environment, Halt, StartError};
use stentor_transport::{ConnectionLimit, Port};
use tokio::time::timeout;
use tracing::info;

use super::data::Data;
use super::sockets::{ClientSockets, attach};
use super::start::{Started, start};
use super::{Failure, Host, Lifecycle, relay, tls};
use crate::config::Config;
use crate::member::Member;

/// Runs the member until it is stopped, removed from its cluster, or fails. `damage` has ended the previous run.
pub(super) fn run<'a>(
    config: &'a mut Config,
    data: &'a mut dyn Data,
    environment: &'a Environment,
    host: &'a Host,
    damage: Option<Failure>,
) -> BoxFuture<'a, Result<(), Failure>> {
    Box::pin(async move {
        let environment = Environment {
            stop_opening: host.stop.clone(),
            ..environment.clone()
        };
        let started = tokio::select! {
            // If the member can't be repaired, that is reported even during a shutdown.
            biased;
            started = start(config, data, environment, host, damage) => match started {
                Err(Failure::Member(StartError::Stopped)) => return Ok(()),
                started => started?,
            },
            () = host.stop.cancelled() => return Ok(()),
        };
        serve(config, data, host, started).await
    })
}

async fn serve(
    config: &Config,
    data: &dyn Data,
    host: &Host,
    started: Started,
) -> Result<(), Failure> {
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
    let for_clients = ConnectionLimit::new(Port::Clients, connections.clients, metrics);
    let for_members = ConnectionLimit::new(Port::Members, connections.members, metrics);
    let for_metrics = ConnectionLimit::new(Port::Metrics, connections.metrics, metrics);
    let mut has_served = false;
    let serving = async {
        // Probes and metrics come first, since the steps below wait for other members without a time limit.
        attach(
            &member.clients,
            metrics_only,
            &for_metrics,
            &member.metrics_app(),
            client_tls.as_ref(),
        )?;
        // Claim before listening to members. Until the file `identity` has the ids, lost files may be taken for an
        // interrupted first start, and created again without the votes and entries that they held.
        data.claim(&node)?;
        node.check_against_others().await?;
        // The leader sends its entries to these sockets, so catching up needs them.
        attach(
            &member.peers,
            peers,
            &for_members,
            &member.peer_app,
            peer_tls.as_ref(),
        )?;
        let mut caught_up = pin!(node.leadership.caught_up());
        match timeout(config.wait_cluster_ready_timeout, &mut caught_up).await {
            Ok(caught_up) => caught_up?,
            Err(_) => {
                host.state.send_replace(Lifecycle::Waiting);
                caught_up.await?;
            }
        }
        relay::ready(&member).await?;
        data.record(&node);
        config.warn_about_quota(node.view().used_bytes());
        // Clients come last: before it has caught up, the member may lack its lineage, or differ from the others.
        let clients = match clients {
            Either::Left(sockets) => sockets,
            Either::Right(standby) => {
                standby.stop().await;
                ClientSockets::bind(config).await?
            }
        };
        let client_app = if clients.http.is_empty() {
            member.app()
        } else {
            member.grpc_app()
        };
        attach(
            &member.clients,
            clients.grpc,
            &for_clients,
            &client_app,
            client_tls.as_ref(),
        )?;
        attach(
            &member.clients,
            clients.http,
            &for_clients,
            &member.app().with_local_grpc_only(),
            client_tls.as_ref(),
        )?;
        member.clients.serve(host.port.listen(), client_app);
        member.set_serving().await;
        has_served = true;
        let urls: Vec<_> = config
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
        if let Some(url) = config.console_url() {
            info!("the console is at {url}");
        }
        *host.client_urls.lock() = urls;
        host.state.send_replace(Lifecycle::Serving);
        match data.keep_recording(config, &node).await {}
    };
    let ended = tokio::select! {
        failed = serving => failed,
        () = host.stop.cancelled() => Ok(()),
        () = node.membership.removed() => Ok(()),
        () = member.tasks.panicked() => Err(Failure::Panicked),
        failure = failed(&member, config, data) => Err(failure),
        failure = relay::copy(&member) => Err(failure),
    };
    host.state.send_replace(Lifecycle::Starting);
    if has_served {
        // Both need the other members, so they precede the stop. Only the leader knows how much time leases have left,
        // so it records that before it hands over.
        node.leases.checkpoint(config.node.hand_over_time()).await;
        node.leadership
            .hand_over(config.node.hand_over_time())
            .await;
        member.set_stopping().await;
        data.record(&node);
    }
    // If the process ended while threads use the store, it could crash.
    if host.should_abort.load(Ordering::Relaxed) {
        member.abort().await;
    } else if !member.stop().await {
        info!("aborted unfinished calls");
    }
    // This follows the stop, so that it includes what the last calls have found.
    data.note_damage(&node);
    ended
}

/// Waits for damage or a permanent write failure. With `--read-only-after-disk-failure`, waits only for damage.
async fn failed(member: &Member, config: &Config, data: &dyn Data) -> Failure {
    let halt = match config.read_only_after_disk_failure {
        true => Halt::Damaged(member.node.integrity.damaged().await),
        false => member.node.writes.failed().await,
    };
    data.note_damage(&member.node);
    halt.into()
}
