//! Maintenance service: status, hashes, alarms, snapshots and defragmentation.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use async_stream::try_stream;
use bytes::Bytes;
use stentor_node::{
    Consistency, Holdings, Leadership, LocalState, Maintenance, OutgoingSnapshot, Reads,
    SlowReader, Writes, store_status,
};
use stentor_proto::etcdserverpb::alarm_request::AlarmAction;
use stentor_proto::etcdserverpb::downgrade_request::DowngradeAction;
use stentor_proto::etcdserverpb::maintenance_server;
use stentor_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, DefragmentRequest, DefragmentResponse, DowngradeInfo,
    DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse,
    MoveLeaderRequest, MoveLeaderResponse, SnapshotRequest, SnapshotResponse, StatusRequest,
    StatusResponse,
};
use stentor_proto::grpc::CURRENT_METADATA;
use stentor_proto::{EtcdError, Revision};
use stentor_transport::{Charge, CurrentConnection, STALL_TIME};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status};
use tracing::info;

use super::call::{Replies, Reply, account, split};
use crate::version;

/// gRPC service `Maintenance`.
pub(crate) struct MaintenanceService {
    pub(crate) local: Arc<LocalState>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) writes: Arc<Writes>,
    pub(crate) leadership: Arc<Leadership>,
    pub(crate) maintenance: Arc<Maintenance>,
    /// Time at which a whole snapshot was last sent.
    pub(crate) snapshot_sent_unix_ms: Arc<AtomicU64>,
}

/// Bytes of a snapshot in one message. If a client stalls, each relay on the way buffers several messages.
///
/// With its other fields, a message stays just below 32 KiB. For a larger one, Go's gRPC takes a buffer of 1 MiB and
/// clears it, which was measured at a third of etcdctl's CPU time.
const SEND_BYTES: usize = (32 << 10) - 64;

/// Size of the chunks in which a snapshot is read. Chunks are larger than messages, since each read is handed to
/// another thread.
const READ_BYTES: usize = 16 * SEND_BYTES;

fn snapshot_part(blob: Bytes, remaining_bytes: u64) -> SnapshotResponse {
    let version = version::ETCD_VERSION.to_owned();
    SnapshotResponse {
        header: None,
        remaining_bytes,
        blob,
        version,
    }
}

/// Formats an alarm for the response of Status.
fn alarm_text(alarm: &AlarmMember) -> String {
    format!(
        "memberID:{} alarm:{}",
        alarm.member_id,
        alarm.alarm().as_str_name()
    )
}

#[tonic::async_trait]
impl maintenance_server::Maintenance for MaintenanceService {
    async fn alarm(&self, request: Request<AlarmRequest>) -> Reply<AlarmResponse> {
        let (caller, request) = split(request);
        let (alarms, revision) = if request.action() == AlarmAction::Get {
            let view = self.reads.read(Consistency::Linearizable).await?;
            (view.alarms(&request), view.revision())
        } else {
            let alarms = self.writes.change_alarms(&caller, request).await?;
            (alarms, self.local.view().revision())
        };

        let alarms = alarms.into_iter().map(AlarmMember::from).collect();
        Ok(Response::new(AlarmResponse {
            header: Some(self.local.header(revision)),
            alarms,
        }))
    }

    async fn status(&self, _: Request<StatusRequest>) -> Reply<StatusResponse> {
        let view = self.local.view();
        // Report the bytes that count towards the quota both as the size and as the size in use, since defragmentation
        // would free none of them. The size must not be 0, because etcdctl divides by it.
        let used_bytes = view.used_bytes().max(1) as i64;

        let mut errors: Vec<_> = view
            .all_alarms()
            .map(|alarm| alarm_text(&alarm.into()))
            .collect();

        // A hung member reports the error with which it refuses calls. It still names the leader, which may be itself,
        // since that is how `etcdctl move-leader` finds it.
        let leader = self.leadership.leader();
        let is_hung = self.leadership.is_hung();
        // A relay without its source reports that error too, or clients would keep returning to it.
        let source_error = self.local.source_error();
        if leader.is_none() || is_hung || source_error.is_some() {
            errors.push(EtcdError::NoLeader.to_string());
        }
        if is_hung {
            errors.push("this member makes no progress: check the disks".to_owned());
        }
        if view.is_frozen() {
            errors.push(EtcdError::Frozen.to_string());
        }
        if let Some(error) = self.leadership.database_error() {
            errors.push(error.kind.to_string());
        }
        if let Some(error) = source_error {
            errors.push(error.to_owned());
        }

        Ok(Response::new(StatusResponse {
            header: Some(self.local.header(view.revision())),
            version: version::ETCD_VERSION.to_owned(),
            db_size: used_bytes,
            leader: leader.unwrap_or(0),
            raft_index: self.leadership.committed_index(),
            raft_term: self.leadership.term(),
            raft_applied_index: view.applied().index,
            errors,
            db_size_in_use: used_bytes,
            is_learner: self.local.is_learner(),
            storage_version: version::STORAGE_VERSION.to_owned(),
            db_size_quota: self.writes.quota_bytes() as i64,
            downgrade_info: Some(DowngradeInfo::default()),
        }))
    }

    async fn hash(&self, _: Request<HashRequest>) -> Reply<HashResponse> {
        let (revision, hash) = self.maintenance.hash_engine().await.map_err(store_status)?;
        Ok(Response::new(HashResponse {
            header: Some(self.local.header(revision)),
            hash,
        }))
    }

    async fn hash_kv(&self, request: Request<HashKvRequest>) -> Reply<HashKvResponse> {
        let hash = self
            .maintenance
            .hash_kv(request.into_inner().revision)
            .await
            .map_err(store_status)?;

        Ok(Response::new(HashKvResponse {
            // This is the hashed revision rather than a newer one, since clients compare members by it.
            header: Some(self.local.header(hash.revision)),
            hash: hash.hash,
            compact_revision: hash.compacted.map_or(-1, Revision::get),
            hash_revision: hash.revision.get(),
        }))
    }

    type SnapshotStream = Replies<SnapshotResponse>;

    async fn snapshot(&self, request: Request<SnapshotRequest>) -> Reply<Self::SnapshotStream> {
        if request.metadata().contains_key(CURRENT_METADATA) {
            // Fail at once, since clients set no time limit for this call.
            if self.leadership.leader().is_none() {
                return Err(EtcdError::NoLeader.into());
            }
            self.reads.catch_up_even_as_learner().await?;
        }

        let mut charge = account(&request).for_response();
        let snapshot = self
            .maintenance
            .snapshot(version::STENTOR_VERSION)
            .await
            .map_err(store_status)?;
        info!(
            estimated_bytes = snapshot.remaining_bytes(),
            "sending a snapshot"
        );

        // The channel has room for a whole chunk, so that reading the next chunk overlaps with sending.
        let (parts, mut received_parts) = mpsc::channel(READ_BYTES / SEND_BYTES);
        // A slow reader is evicted if the resources that its snapshot pins run short.
        let reader = self
            .reads
            .slow_readers()
            .register(CurrentConnection::client());
        let reading = async move {
            let sent = tokio::select! {
                biased;
                shortage = reader.evicted() => Err(shortage.into()),
                sent = send_snapshot(snapshot, &parts, &reader, &mut charge) => sent,
            };
            // Hand the memory charge to the stream, since the last chunk is still in the channel.
            (sent, charge)
        };

        // Read in a separate task: the stream isn't polled while its client is stalled, so it couldn't drop an evicted
        // snapshot. Dropping the stream aborts the task.
        let reading = AbortOnDropHandle::new(tokio::spawn(reading));

        let sent_unix_ms = self.snapshot_sent_unix_ms.clone();
        let now_unix_ms = self.local.environment.wall_unix_ms.clone();
        let chunks = try_stream! {
            while let Some(part) = received_parts.recv().await {
                yield part;
            }

            let (sent, _) = reading.await.map_err(|error| Status::internal(error.to_string()))?;
            sent?;
            sent_unix_ms.store(now_unix_ms(), Ordering::Relaxed);
        };
        Ok(Response::new(Box::pin(chunks)))
    }

    async fn defragment(&self, _: Request<DefragmentRequest>) -> Reply<DefragmentResponse> {
        self.maintenance.defragment().await.map_err(store_status)?;
        Ok(Response::new(DefragmentResponse::default()))
    }

    async fn move_leader(&self, request: Request<MoveLeaderRequest>) -> Reply<MoveLeaderResponse> {
        let target = request.into_inner().target_id;
        self.leadership.move_leader(target).await?;

        Ok(Response::new(MoveLeaderResponse {
            header: Some(self.local.header_without_revision()),
        }))
    }

    /// Refuses every target version, since no earlier release can read this release's data.
    async fn downgrade(&self, request: Request<DowngradeRequest>) -> Reply<DowngradeResponse> {
        let request = request.into_inner();
        if request.action() == DowngradeAction::Cancel {
            let header = Some(self.local.current_header());
            return Ok(Response::new(DowngradeResponse {
                header,
                version: version::CLUSTER_VERSION.to_owned(),
            }));
        }

        let numbers: Result<Vec<u32>, _> = request.version.split('.').map(str::parse).collect();
        let is_version = numbers.is_ok_and(|numbers| matches!(numbers.len(), 2 | 3));
        let error = if is_version {
            EtcdError::InvalidDowngradeTargetVersion
        } else {
            EtcdError::WrongDowngradeVersionFormat
        };
        Err(error.into())
    }
}

/// Reads a snapshot and sends it to `parts`, at the pace at which the client receives it.
async fn send_snapshot(
    mut snapshot: OutgoingSnapshot,
    parts: &mpsc::Sender<SnapshotResponse>,
    reader: &SlowReader,
    charge: &mut Charge,
) -> Result<(), Status> {
    let holdings = Holdings {
        footprint: snapshot.detach(),
        ..Holdings::default()
    };
    reader.report(holdings.clone());

    loop {
        let (rest, chunk) = snapshot
            .next_chunk(READ_BYTES)
            .await
            .map_err(store_status)?;
        snapshot = rest;
        let Some(mut chunk) = chunk else { break };

        // Charge for two chunks, since the previous chunk may still be in the channel.
        let bytes = 2 * chunk.len() + snapshot.buffered_bytes();
        charge.set(charge.bytes().max(bytes));

        while !chunk.is_empty() {
            let permit = wait_for_client(parts.reserve(), reader, &holdings)
                .await
                .map_err(|_| Status::cancelled("the client is gone"))?;
            let blob = chunk.split_to(chunk.len().min(SEND_BYTES));
            permit.send(snapshot_part(
                blob,
                snapshot.remaining_bytes() + chunk.len() as u64,
            ));
        }
    }

    snapshot.sent();
    Ok(())
}

/// Waits for space in the channel to the client. After [`STALL_TIME`], reports the reader as stalled until the wait
/// ends.
async fn wait_for_client<F: Future>(
    reservation: F,
    reader: &SlowReader,
    holdings: &Holdings,
) -> F::Output {
    let mut reservation = pin!(reservation);
    if let Ok(permit) = timeout(STALL_TIME, &mut reservation).await {
        return permit;
    }

    reader.report(Holdings {
        is_stalled: true,
        ..holdings.clone()
    });
    let permit = reservation.await;
    reader.report(holdings.clone());
    permit
}
