//! The calls with which waiting voters compare and copy their imports.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use stentor_mvcc::internal::import::Extent;
use stentor_mvcc::{ChangeId, Record};
use stentor_node::{Dialer, NodeSettings};
use stentor_proto::Revision;
use stentor_proto::peerpb::migration_client::MigrationClient;
use stentor_proto::peerpb::migration_server::Migration;
use stentor_proto::peerpb::peer_client::PeerClient;
use stentor_proto::peerpb::{
    Empty, HistoryPage, HistoryRecord, HistoryRequest, ImportSummary, MembersRequest, RowsRequest,
};
use stentor_proto::storagepb::TableRows;
use stentor_state::migration::{Import, ImportTarget};
use stentor_transport::Url;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, watch};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};
use tracing::{info, warn};

use super::agreement::VoterStatus;
use super::note::EtcdMember;
use super::staging::{Copied, HistorySource};
use super::{MigrationError, Staging};

/// Size in bytes from which a page of history is complete. A guess.
const PAGE_BYTES: u64 = 1 << 20;

/// A [`Staging`] that the other voters may read. It is `None` while this voter changes it.
pub(crate) type SharedStaging = Arc<Mutex<Option<Staging>>>;

/// Serves the import of a waiting voter.
pub(crate) struct ImportService {
    /// Kept apart from the import, so that the voter also responds while it updates that.
    pub(crate) summary: watch::Receiver<ImportSummary>,
    pub(crate) staging: SharedStaging,
}

impl ImportService {
    /// Reads the import on another thread, unless it has left the state `id`. One call reads at a time.
    async fn read<T: Send + 'static>(
        &self,
        id: u64,
        read: impl FnOnce(&Import) -> Result<T, stentor_mvcc::Error> + Send + 'static,
    ) -> Result<Response<T>, Status> {
        let mut staging = self.staging.clone().lock_owned().await;
        let reading = spawn_blocking(move || match staging.as_mut().map(Staging::import) {
            Some(Ok(Some(import))) if import.state().id == id => read(import).map_err(internal),
            Some(Err(error)) => Err(internal(error)),
            _ => Err(Status::aborted("its import has changed meanwhile")),
        });
        reading.await.map_err(internal)?.map(Response::new)
    }
}

fn internal(error: impl ToString) -> Status {
    Status::internal(error.to_string())
}

#[tonic::async_trait]
impl Migration for ImportService {
    async fn summary(&self, _: Request<Empty>) -> Result<Response<ImportSummary>, Status> {
        Ok(Response::new(self.summary.borrow().clone()))
    }

    async fn rows(&self, request: Request<RowsRequest>) -> Result<Response<TableRows>, Status> {
        let id = request.into_inner().state_id;
        self.read(id, |import| Ok(import.rows().clone())).await
    }

    async fn history(
        &self,
        request: Request<HistoryRequest>,
    ) -> Result<Response<HistoryPage>, Status> {
        let HistoryRequest { state_id, from } = request.into_inner();
        let from = ChangeId::from_bytes(&from)
            .ok_or_else(|| Status::invalid_argument("the id of the first change is malformed"))?;
        self.read(state_id, move |import| read_page(import, from))
            .await
    }
}

fn read_page(import: &Import, from: ChangeId) -> Result<HistoryPage, stentor_mvcc::Error> {
    let mut page = HistoryPage::default();
    let mut bytes = 0;
    for record in import.records(from)? {
        let record = record?;
        page.records.push(HistoryRecord {
            id: record.id.to_bytes().to_vec().into(),
            record: record.encode(),
        });

        bytes += record.logical_bytes();
        if bytes >= PAGE_BYTES {
            break;
        }
    }
    Ok(page)
}

/// Another voter of the migration.
#[derive(Clone)]
pub(crate) struct OtherVoter {
    pub(crate) member: EtcdMember,
    /// One for each of its peer URLs. The one that has responded last comes first.
    channels: Vec<(Url, Channel)>,
    dialer: Dialer,
    response_timeout: Duration,
}

impl OtherVoter {
    pub(crate) fn new(
        member: &EtcdMember,
        dialer: &Dialer,
        settings: &NodeSettings,
    ) -> Result<OtherVoter, MigrationError> {
        let mut channels = Vec::new();
        for url in &member.peer_urls {
            if let (Ok(url), Ok(channel)) =
                (Url::parse_peer(url), dialer.bulk_channel(url, settings))
            {
                channels.push((url, channel));
            }
        }
        if channels.is_empty() {
            let problem = format!("{member} has no valid peer URL");
            return Err(MigrationError::Settings(problem));
        }

        Ok(OtherVoter {
            member: member.clone(),
            channels,
            dialer: dialer.clone(),
            response_timeout: settings.first_response_timeout(),
        })
    }

    /// Asks the voter at all of its URLs, within a time limit. Cancel safe.
    pub(crate) async fn status(&mut self) -> VoterStatus {
        let calls = self.channels.iter().map(async |(url, channel)| {
            let reason = match timeout(self.response_timeout, self.ask(url, channel)).await {
                Ok(Ok(status)) => return status,
                Ok(Err(error)) => error.message().to_owned(),
                Err(_) => "no response in time".to_owned(),
            };
            VoterStatus::Silent(format!("{url}: {reason}"))
        });
        let mut statuses = join_all(calls).await;

        let responded = statuses
            .iter()
            .position(|status| !matches!(status, VoterStatus::Silent(_)));
        let chosen = responded.unwrap_or(0);
        self.channels.swap(0, chosen);
        statuses.swap_remove(chosen)
    }

    async fn ask(&self, url: &Url, channel: &Channel) -> Result<VoterStatus, Status> {
        match MigrationClient::new(channel.clone())
            .summary(Empty {})
            .await
        {
            Ok(summary) => return Ok(VoterStatus::Waiting(summary.into_inner())),
            Err(error) if error.code() == Code::Unavailable => return Err(error),
            Err(_) => {}
        }

        // Something listens there, but doesn't know the call.
        match PeerClient::new(channel.clone())
            .members(MembersRequest {})
            .await
        {
            Ok(cluster) => Ok(VoterStatus::Running(cluster.into_inner())),
            Err(_) if self.dialer.is_etcd(url).await => Ok(VoterStatus::Etcd),
            Err(error) => Err(error),
        }
    }

    /// Makes the import in `staging` a copy of this voter's, which `summary` describes. Blocks, and must be called on a
    /// blocking thread of the runtime. A voter that stops responding fails the pings of the connection.
    pub(crate) fn copy_into(
        &self,
        staging: &mut Staging,
        summary: &ImportSummary,
    ) -> Result<(), MigrationError> {
        let state = summary.state.filter(|state| state.id != 0);
        let state = state.ok_or_else(|| self.malformed())?;
        let extent = Extent::new(state.revision, state.compacted);
        let history = Extent::new(state.revision, summary.history_compacted);
        let (extent, history) = extent.zip(history).ok_or_else(|| self.malformed())?;

        // A later entry can't have led to an earlier revision. Loading that voter's history would drop writes.
        if let Some(own) = staging.import()?
            && own.state().revision > state.revision
        {
            return Err(MigrationError::Diverged(self.member.to_string()));
        }

        let rows = self.wait_for(self.client().rows(RowsRequest { state_id: state.id }))?;
        let target = ImportTarget {
            id: state.id,
            applied_index: state.applied_index,
            extent,
            rows,
            pair_sum: Some(state.pair_sum),
        };
        let mut source = RemoteHistory {
            voter: self,
            state_id: state.id,
            history,
        };
        if let Copied::After(own) = staging.update(&target, &mut source)?
            && own < extent.revision
        {
            info!(
                from = own.next().get(),
                to = state.revision,
                "copied the last revisions of etcd from {}",
                self.member
            );
        }
        Ok(())
    }

    fn client(&self) -> MigrationClient<Channel> {
        // All leases and users come in one message.
        MigrationClient::new(self.channels[0].1.clone()).max_decoding_message_size(usize::MAX)
    }

    fn wait_for<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, MigrationError> {
        match Handle::current().block_on(call) {
            Ok(response) => Ok(response.into_inner()),
            Err(cause) => Err(self.failure(cause)),
        }
    }

    fn failure(&self, cause: Status) -> MigrationError {
        MigrationError::Transfer {
            member: self.member.to_string(),
            cause: Box::new(cause),
        }
    }

    fn malformed(&self) -> MigrationError {
        self.failure(Status::internal("its response is malformed"))
    }
}

/// The history of another voter's import.
struct RemoteHistory<'a> {
    voter: &'a OtherVoter,
    state_id: u64,
    history: Extent,
}

impl RemoteHistory<'_> {
    /// Fetches the records from `next` on, and moves `next` past them. Returns none at the end of history.
    fn fetch_page(&self, next: &mut ChangeId) -> Result<Vec<Record>, MigrationError> {
        let request = HistoryRequest {
            state_id: self.state_id,
            from: next.to_bytes().to_vec().into(),
        };
        let page = self.voter.wait_for(self.voter.client().history(request))?;

        let mut records = Vec::new();
        for HistoryRecord { id, record } in page.records {
            let record = ChangeId::from_bytes(&id)
                .filter(|id| *id >= *next && id.revision <= self.history.revision)
                .and_then(|id| Record::decode(id, record).ok())
                .ok_or_else(|| self.voter.malformed())?;
            *next = record.id.next();
            records.push(record);
        }
        Ok(records)
    }
}

impl HistorySource for RemoteHistory<'_> {
    fn history(&self) -> Extent {
        self.history
    }

    fn changes_from(
        &mut self,
        revision: Revision,
    ) -> Result<impl Iterator<Item = Result<Record, MigrationError>>, MigrationError> {
        let mut next = ChangeId::from(revision);
        let mut page = Vec::new().into_iter();

        Ok(std::iter::from_fn(move || {
            if page.len() == 0 {
                match self.fetch_page(&mut next) {
                    Ok(records) => page = records.into_iter(),
                    Err(error) => return Some(Err(error)),
                }
            }
            page.next().map(Ok)
        }))
    }

    fn all_records(
        &mut self,
    ) -> Result<impl Iterator<Item = Result<Record, MigrationError>>, MigrationError> {
        warn!(
            "copying all data from {}, since its history doesn't continue this member's",
            self.voter.member
        );
        self.changes_from(Revision::ZERO)
    }

    fn divergence(&self) -> MigrationError {
        MigrationError::Diverged(self.voter.member.to_string())
    }
}
