//! Watch streams with a single watcher, whose responses a [`Ledger`] checks.

use std::time::Duration;

use anyhow::{Context, Error, Result, ensure};
use stentor_checks::keys::Keys;
use stentor_checks::ledger::Ledger;
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status, Streaming};

use crate::client::Client;

/// Maximum time for a replay of the whole history.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(180);

/// The responses, and the sender that keeps the stream open.
pub(crate) struct SingleWatchStream {
    responses: Streaming<WatchResponse>,
    _requests: mpsc::Sender<WatchRequest>,
}

impl SingleWatchStream {
    /// Returns the next response, or `None` at the end of the stream. Cancel safe.
    pub(crate) async fn message(&mut self) -> Result<Option<WatchResponse>, Status> {
        self.responses.message().await
    }
}

/// What a member does with a stream while it has no leader.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WithoutLeader {
    Wait,
    End,
}

/// Opens a stream and creates a watcher.
pub(crate) async fn open(
    client: &Client,
    create: WatchCreateRequest,
    without_leader: WithoutLeader,
) -> Result<SingleWatchStream, Status> {
    let create = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    let (requests, to_send) = mpsc::channel(1);
    // The channel has room, and its receiver exists until the end of this function.
    let _ = requests.try_send(create);

    let mut request = Request::new(ReceiverStream::new(to_send));
    if without_leader == WithoutLeader::End {
        let required = MetadataValue::from_static("true");
        request.metadata_mut().insert("hasleader", required);
    }

    let responses = client.watch.clone().watch(request).await?.into_inner();
    Ok(SingleWatchStream {
        responses,
        _requests: requests,
    })
}

/// Returns a request to watch all keys from a revision on.
pub(crate) fn all_keys(start_revision: i64) -> WatchCreateRequest {
    let (key, range_end) = Keys::All.range();
    WatchCreateRequest {
        key,
        range_end,
        start_revision,
        ..WatchCreateRequest::default()
    }
}

/// Replays the history of all keys with previous pairs, until the watcher has revision `newest` or is cancelled.
pub(crate) async fn replay(client: &Client, from: i64, newest: i64) -> Result<Ledger> {
    let create = WatchCreateRequest {
        prev_kv: true,
        fragment: true,
        ..all_keys(from)
    };
    let mut ledger = Ledger::default();
    ledger.requested(create.clone());
    let mut stream = open(client, create, WithoutLeader::Wait).await?;

    let deadline = Instant::now() + REPLAY_TIMEOUT;
    while ledger.is_creating() || ledger.live().any(|(_, seen)| seen.next() <= newest) {
        let response = timeout_at(deadline, stream.message())
            .await
            .context("the replay of history has timed out")??;
        let response = response.context("the stream of the replay has ended")?;

        ledger
            .took(&response)
            .map_err(Error::msg)
            .context("the replay of history")?;
        ensure!(
            ledger.refused == 0,
            "the replay of history was refused: {response:?}"
        );
    }
    Ok(ledger)
}
