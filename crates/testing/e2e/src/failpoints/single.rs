//! Failpoints of a single server, under the load of the crash test.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use stentor_checks::random::Random;
use stentor_harness::process::Server;
use stentor_proto::etcdserverpb::{
    CompactionRequest, DefragmentRequest, MemberAddRequest, MemberListRequest, MemberRemoveRequest,
    RangeRequest,
};
use tonic::{Code, Status};

use super::control::Control;
use super::{Options, Work, check_end, work_for};
use crate::client::Client;
use crate::crash::load::{CrashLoad, Shared};
use crate::crash::{prepare, restart_and_check};
use crate::report::Report;

/// Number of revisions written before a failpoint is enabled.
const MIN_REVISIONS: i64 = 50;
/// Peer URL of a learner that never starts.
const UNREACHABLE_URL: &str = "http://127.0.0.1:1";
/// Number of recent revisions that are not compacted.
const UNCOMPACTED_REVISIONS: i64 = 20;

/// Kills the server at each failpoint that a single server reaches. Returns the others.
pub(super) async fn run(options: &Options, report: &mut Report) -> Result<Vec<String>> {
    let mut random = Random::new(options.seed);
    let mut server = Server::start(&options.server, &[])?;
    let control = Control::of(&mut server);
    server.restart()?;

    let points = control
        .names()
        .context("the server must be built with failpoints")?;
    ensure!(!points.is_empty(), "the server has no failpoints");
    report.add("failpoints", points.len());

    let mut observed = prepare(&server).await?;
    let (alone, rest): (Vec<_>, Vec<_>) = points
        .into_iter()
        .partition(|point| !matches!(work_for(point), Work::Replicate | Work::Lag));
    for point in &alone {
        let context = format!("seed {}, {point}", options.seed);
        let load = CrashLoad::start(&server.endpoint(), observed, random.next()).await?;
        crash_at(point, &mut server, &control, &load)
            .await
            .with_context(|| context.clone())?;

        observed = restart_and_check(&mut server, load, report)
            .await
            .with_context(|| context.clone())?;
        remove_learners(&mut Client::connect(&server.endpoint()).await?)
            .await
            .context(context)?;
        report.add("crashes at a failpoint", 1);
    }
    Ok(rest)
}

async fn crash_at(
    point: &str,
    server: &mut Server,
    control: &Control,
    load: &CrashLoad,
) -> Result<()> {
    let client = Client::connect(&server.endpoint()).await?;
    let before = client.revision().await?;
    // Wait for some acknowledged writes.
    while client.revision().await? < before + MIN_REVISIONS {}

    control.set(point, "panic")?;
    let work = tokio::spawn(work_until_end(client, load.shared.clone(), work_for(point)));
    check_end(point, server).await?;
    Ok(work.await?)
}

/// Works until the server is gone.
async fn work_until_end(mut client: Client, shared: Shared, work: Work) {
    loop {
        let done = match work {
            Work::Compact => {
                let request = CompactionRequest {
                    revision: shared.revision() - UNCOMPACTED_REVISIONS,
                    physical: true,
                };
                shared.compact(&mut client, request).await
            }
            Work::Defragment => client
                .maintenance
                .defragment(DefragmentRequest {})
                .await
                .map(drop),
            Work::Stream => stream(&mut client).await,
            Work::Members => change_members(&mut client).await,
            // The load is sufficient.
            Work::Writes | Work::Replicate | Work::Lag => return,
        };

        if let Err(status) = done
            && matches!(
                status.code(),
                Code::Unavailable | Code::Unknown | Code::Internal | Code::Cancelled
            )
        {
            return;
        }
    }
}

async fn stream(client: &mut Client) -> Result<(), Status> {
    let everything = Bytes::from_static(b"\0");
    let range = RangeRequest {
        key: everything.clone(),
        range_end: everything,
        ..RangeRequest::default()
    };
    let mut chunks = client.kv.range_stream(range).await?.into_inner();
    while chunks.message().await?.is_some() {}
    Ok(())
}

async fn change_members(client: &mut Client) -> Result<(), Status> {
    let add = MemberAddRequest {
        peer_ur_ls: vec![UNREACHABLE_URL.to_owned()],
        is_learner: true,
    };
    let added = client.cluster.member_add(add).await?.into_inner();
    let id = added.member.map_or(0, |member| member.id);
    client
        .cluster
        .member_remove(MemberRemoveRequest { id })
        .await
        .map(drop)
}

/// Removes learners that were added without an acknowledgement.
async fn remove_learners(client: &mut Client) -> Result<()> {
    let members = client
        .cluster
        .member_list(MemberListRequest::default())
        .await?
        .into_inner()
        .members;
    for member in members.into_iter().filter(|member| member.is_learner) {
        client
            .cluster
            .member_remove(MemberRemoveRequest { id: member.id })
            .await?;
    }
    Ok(())
}
