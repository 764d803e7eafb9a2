//! `stentor demo`: a throw-away server with the data of an imaginary shop.
//!
//! It is an embedded server in memory, so it reads no variables and opens no files. Its writes bypass the services, and
//! so can name their users although authentication is off.

mod actors;
mod shop;

use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use futures::future::join_all;
use stentor_node::{Disks, Environment};
use stentor_proto::Revision;
use tokio::signal::unix::{SignalKind, signal};
use tower::BoxError;
use tracing::level_filters::LevelFilter;

use crate::config::embedded::Embedding;
use crate::config::{Config, LogConfig, LogFormat};
use crate::lifecycle::{Host, Server};
use crate::ops::logging;
use crate::program::output::print;

/// The port that clients use by default.
const USUAL_PORT: u16 = 2379;

/// The page of the console that shows the bad change.
const CONSOLE: &str = "/ui/#/changes?prefix=/config/";

/// Small enough for a user to fill.
const QUOTA_MIB: u64 = 16;

/// Age at which history is compacted, so that the shop alone never fills the quota.
const KEPT_HOURS: u64 = 2;

/// Runs the demo until SIGTERM or SIGINT. Without an address, it takes the usual port, or else a free one.
pub(super) fn run(listen: Option<SocketAddr>) -> Result<(), BoxError> {
    // Warnings about the slow watcher would push the instructions off the screen.
    let log = logging::init(&LogConfig {
        level: LevelFilter::ERROR,
        format: Some(LogFormat::Console),
        ..LogConfig::default()
    })?;

    let usual = SocketAddr::from((Ipv4Addr::LOCALHOST, USUAL_PORT));
    let is_port_taken = listen.is_none() && TcpListener::bind(usual).is_err();
    let address = match listen {
        Some(address) => address,
        None if is_port_taken => (Ipv4Addr::LOCALHOST, 0).into(),
        None => usual,
    };

    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(3)
        .enable_all()
        .build()?;
    let ended = runtime.block_on(serve(config(address)?, is_port_taken));
    log.flush();
    ended
}

fn config(address: SocketAddr) -> Result<Config, BoxError> {
    let flags = format!(
        "--name=demo --listen-client-urls=http://{address} --ui-write --quota-backend-bytes={QUOTA_MIB}MiB \
         --auto-compaction-retention={KEPT_HOURS}h --memory-bytes=256MiB --bcrypt-cost=4"
    );
    let embedding = Embedding {
        flags: vec![flags.split(' ').map(str::to_owned).collect()],
        is_in_memory: true,
        ..Embedding::default()
    };

    let (mut config, _) = embedding.load(None, |_, _| false)?;
    config.node.records_users = true;
    Ok(config)
}

async fn serve(config: Config, is_port_taken: bool) -> Result<(), BoxError> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;

    let disks = Disks::new();
    let environment = Environment::system();
    let mistake = actors::write_past(&disks, (environment.wall_unix_ms)())?;
    let server = Server::spawn_task(config, Host::default(), disks, environment);
    server.ready().await?;

    let (Some(node), Some(url)) = (server.node(), server.client_urls().pop()) else {
        return Err("the server has stopped".into());
    };
    actors::add_accounts(&node).await?;
    print(&instructions(&url, mistake, is_port_taken));

    let watchers: Vec<_> = actors::WATCHERS
        .iter()
        .map(|watcher| watcher.keep_watching(&url))
        .collect();
    tokio::select! {
        biased;
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
        _ = server.stopped() => {}
        () = actors::keep_writing(&node) => {}
        _ = join_all(watchers) => {}
    }
    Ok(server.shutdown().await?)
}

fn instructions(url: &str, mistake: Revision, is_port_taken: bool) -> String {
    let warning = match is_port_taken {
        true => format!(
            "Port {USUAL_PORT} is taken: without the first line, stentorctl would talk to that server.\n"
        ),
        false => String::new(),
    };

    format!(
        "This is an imaginary shop, in memory until Ctrl-C. Nothing is saved.
Its orders have been failing for four minutes. What changed, who did it, and how do you undo it?

{url}{CONSOLE}

Or in another terminal:

    export ETCDCTL_ENDPOINTS={url}
    {:<48}# what changed, and who did it
    {:<48}# shows its plan, and asks first
    {:<48}# what fills the quota of {QUOTA_MIB} MiB

{warning}`stentor demo --help` has more to try.
",
        "stentorctl history /config/ --since 1h --diff",
        format!("stentorctl undo {mistake}"),
        "stentorctl top",
    )
}
