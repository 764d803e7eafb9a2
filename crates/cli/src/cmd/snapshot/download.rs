//! Chooses the member that a snapshot comes from, and receives its chunks.

use bytes::Bytes;
use indicatif::ProgressBar;
use stentor_cli::snapshot::MAGIC;
use stentor_client::raw::{Client, Error, Responses};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::{RangeRequest, SnapshotResponse};

use super::kine;
use crate::failure::{CliFailure, Result, text};
use crate::progress::bytes_bar;
use crate::session::Session;

const RESCUE_ADVICE: &str = "To save what a member has, even if that is old, name only that one in --endpoints, and add \
    --allow-stale";

/// Whether a snapshot must have all acknowledged writes. A member that is cut off would silently send an old one.
#[derive(Clone, Copy)]
pub(super) enum Freshness {
    Current,
    Any,
}

/// A snapshot that is being received, with a progress bar.
pub(super) struct Download {
    /// `None` if `first_chunk` is the whole snapshot, as it is for kine.
    stream: Option<Responses<SnapshotResponse>>,
    first_chunk: Option<SnapshotResponse>,
    /// The server's version, or an empty string if it has sent none.
    pub(super) version: String,
    bar: ProgressBar,
}

/// Reason why an endpoint gives no snapshot.
enum Refusal {
    /// It hasn't confirmed that its data is current, but another endpoint may.
    Unconfirmed(Error),
    /// Neither another endpoint nor `--allow-stale` would help.
    Final(CliFailure),
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Refusal {
        match error {
            Error::Etcd(
                EtcdError::AuthFailed | EtcdError::UserEmpty | EtcdError::PermissionDenied,
            ) => Refusal::Final(error.into()),
            error => Refusal::Unconfirmed(error),
        }
    }
}

impl Download {
    /// Requests a snapshot from the first endpoint whose data is fresh enough.
    pub(super) async fn choose(freshness: Freshness, session: &Session) -> Result<Download> {
        match (freshness, session.endpoints.len() > 1) {
            (Freshness::Current, true) => Download::from_first_current(session).await,
            (Freshness::Current, false) => {
                let client = session.connect().await?;
                let started = Download::start_if_current(&client, session).await;
                started.map_err(|refusal| match refusal {
                    Refusal::Final(failure) => failure,
                    Refusal::Unconfirmed(error) => CliFailure::error(format!(
                        "the endpoint has not confirmed that its data is current ({}). {RESCUE_ADVICE}",
                        text(&error)
                    )),
                })
            }
            (Freshness::Any, true) => Err(CliFailure::args(
                "--allow-stale saves the data of one member: name only that one in --endpoints",
            )),
            (Freshness::Any, false) => {
                eprintln!("warning: with --allow-stale, the snapshot may lack acknowledged writes");
                Download::start(&session.connect().await?, freshness, session).await
            }
        }
    }

    async fn from_first_current(session: &Session) -> Result<Download> {
        for endpoint in &session.endpoints {
            let started = match session.connect_once(std::slice::from_ref(endpoint)).await {
                Ok(client) => Download::start_if_current(&client, session).await,
                Err(error) => Err(error.into()),
            };
            match started {
                Ok(download) => {
                    download
                        .bar
                        .suspend(|| eprintln!("Saving the snapshot of {endpoint}"));
                    return Ok(download);
                }
                Err(Refusal::Final(failure)) => return Err(failure),
                Err(Refusal::Unconfirmed(error)) => {
                    eprintln!("Skipping {endpoint}: {}", text(&error));
                }
            }
        }

        Err(CliFailure::error(format!(
            "no endpoint has confirmed that its data is current. {RESCUE_ADVICE}"
        )))
    }

    /// Stentor checks its data as part of the call, even as a learner or behind a proxy. etcd doesn't, so a linearizable
    /// read comes first, which succeeds only once the member has caught up.
    async fn start_if_current(client: &Client, session: &Session) -> Result<Download, Refusal> {
        let read = RangeRequest {
            key: "health".into(),
            count_only: true,
            ..Default::default()
        };

        match client.call(read).await {
            Ok(_) => Download::start(client, Freshness::Current, session)
                .await
                .map_err(Refusal::Final),
            Err(refused @ Error::Etcd(EtcdError::NotSupportedForLearner)) => {
                let download = Download::open(client, Freshness::Current, session).await?;
                let first_chunk = download.first_chunk.as_ref();
                if first_chunk.is_some_and(|chunk| chunk.blob.starts_with(MAGIC)) {
                    Ok(download)
                } else {
                    Err(refused.into())
                }
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Requests the snapshot of the member at the end of this connection, or reads the keys of kine.
    pub(super) async fn start(
        client: &Client,
        freshness: Freshness,
        session: &Session,
    ) -> Result<Download> {
        match Download::open(client, freshness, session).await {
            Err(error)
                if !matches!(error, Error::DeadlineExceeded)
                    && kine::is_kine(client, session).await =>
            {
                let whole = SnapshotResponse {
                    blob: kine::snapshot(client, session).await?,
                    ..Default::default()
                };
                Ok(Download::new(None, Some(whole)))
            }
            opened => Ok(opened?),
        }
    }

    /// Makes the call. The command timeout applies until the first data arrives.
    async fn open(
        client: &Client,
        freshness: Freshness,
        session: &Session,
    ) -> Result<Download, Error> {
        let opening = tokio::time::timeout(session.command_timeout, async {
            let mut stream = match freshness {
                Freshness::Current => client.current_snapshot().await?,
                Freshness::Any => client.snapshot().await?,
            };
            let first_chunk = stream.next().await?;
            Ok(Download::new(Some(stream), first_chunk))
        });
        opening.await.unwrap_or(Err(Error::DeadlineExceeded))
    }

    fn new(
        stream: Option<Responses<SnapshotResponse>>,
        first_chunk: Option<SnapshotResponse>,
    ) -> Download {
        Download {
            stream,
            first_chunk,
            version: String::new(),
            bar: bytes_bar("fetching"),
        }
    }

    pub(super) async fn next(&mut self) -> Result<Option<Bytes>> {
        let chunk = match (self.first_chunk.take(), &mut self.stream) {
            (None, Some(stream)) => stream.next().await?,
            (first_chunk, _) => first_chunk,
        };
        let Some(chunk) = chunk else { return Ok(None) };

        self.bar.inc(chunk.blob.len() as u64);
        self.bar
            .set_length(self.bar.position().saturating_add(chunk.remaining_bytes));
        if !chunk.version.is_empty() {
            self.version = chunk.version;
        }
        Ok(Some(chunk.blob))
    }
}
