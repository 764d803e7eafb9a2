//! A watcher that resumes at its position when the stream breaks, on another member if possible.

use std::time::Duration;

use stentor_client::history::Moment;
use stentor_client::raw::{Client, Error, WatchStream};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use tokio::sync::mpsc;

use super::exec::Exec;
use super::watch_since;
use crate::failure::{Exit, Failure, Result};
use crate::print::show;
use crate::session::Session;

/// A watch, and an optional program to run for each event.
#[derive(Clone, Debug)]
pub(crate) struct Watcher {
    pub(crate) request: WatchCreateRequest,
    /// Moment after which the watch begins, instead of the start revision of the request.
    pub(crate) since: Option<Moment>,
    pub(crate) exec: Option<Exec>,
}

const FIRST_PAUSE: Duration = Duration::from_millis(20);
const MAX_PAUSE: Duration = Duration::from_secs(1);

impl Watcher {
    /// Prints events until the server cancels the watch. Each message on `progress` requests a progress notification.
    pub(crate) async fn run(mut self, session: &Session, mut progress: mpsc::Receiver<()>) -> Result<()> {
        if let Some(since) = self.since {
            return watch_since::run(self, since, session).await;
        }
        let mut endpoints = session.endpoints.clone();
        let mut pause = FIRST_PAUSE;
        loop {
            let error = match self.follow(session, &mut endpoints, &mut progress, &mut pause).await? {
                End::Canceled => return Ok(()),
                End::Broken(error) => error,
            };
            // Report each outage once. It ends with the next response.
            if pause == FIRST_PAUSE {
                eprintln!("watch interrupted: {error}; retrying");
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(MAX_PAUSE);
        }
    }

    /// Opens a stream and prints responses until it ends.
    async fn follow(
        &mut self,
        session: &Session,
        endpoints: &mut [String],
        progress: &mut mpsc::Receiver<()>,
        pause: &mut Duration,
    ) -> Result<End> {
        let (_client, mut stream) = match self.open(session, endpoints).await {
            Ok(open) => open,
            Err(error) if resumable(&error) => return Ok(End::Broken(error)),
            Err(error) => return Err(error.into()),
        };
        let mut asking = true;
        loop {
            let next = tokio::select! {
                next = stream.next() => next,
                asked = progress.recv(), if asking => {
                    asking = asked.is_some();
                    // Ignore errors: the next read reports the end of the stream.
                    if asking { stream.request_progress().await.ok(); }
                    continue;
                }
            };
            let response = match next {
                Ok(Some(response)) => response,
                Ok(None) => return Ok(End::Broken(Error::Protocol("the server ended the stream"))),
                Err(error) if resumable(&error) => return Ok(End::Broken(error)),
                Err(error) => return Err(error.into()),
            };
            *pause = FIRST_PAUSE;
            if let Some(end) = self.take(&response, session).await? {
                return Ok(end);
            }
        }
    }

    async fn open(
        &self,
        session: &Session,
        endpoints: &mut [String],
    ) -> stentor_client::raw::Result<(Client, WatchStream)> {
        let client = session.connect_in_turn(endpoints).await?;
        // Without this option, a member that is partitioned from the others would send nothing, not even an error.
        let stream = client.watch().require_leader().open(self.request.clone()).await?;
        Ok((client, stream))
    }

    /// Prints a response, and updates the revision from which to resume.
    async fn take(&mut self, response: &WatchResponse, session: &Session) -> Result<Option<End>> {
        let revision = response.header.as_ref().map_or(0, |h| h.revision);
        if response.canceled || response.compact_revision > 0 {
            eprintln!("watch was canceled ({})", reason(response));
            show(session.printer.watch(response))?;
            return Ok(Some(End::Canceled));
        }
        if response.created {
            // Remember the start of a watch without a start revision, in case the stream breaks before the first event.
            if self.request.start_revision == 0 {
                self.request.start_revision = revision + 1;
            }
            return Ok(None);
        }
        if response.events.is_empty() {
            show(format!("progress notify: {revision}\n"))?;
        }
        show(session.printer.watch(response))?;
        if let Some(exec) = &self.exec {
            exec.run(response).await?;
        }
        let seen = match response.events.last() {
            Some(event) => event.kv.as_ref().map_or(0, |kv| kv.mod_revision),
            None => revision,
        };
        self.request.start_revision = self.request.start_revision.max(seen + 1);
        Ok(None)
    }
}

enum End {
    Canceled,
    Broken(Error),
}

/// Returns whether a retry can succeed. This includes streams that have ended without an error.
fn resumable(error: &Error) -> bool {
    error.is_retryable() || matches!(error, Error::Protocol(_))
}

fn reason(response: &WatchResponse) -> String {
    if response.compact_revision > 0 {
        EtcdError::Compacted.text().to_owned()
    } else if response.cancel_reason.is_empty() {
        EtcdError::FutureRev.text().to_owned()
    } else {
        response.cancel_reason.clone()
    }
}

/// Returns the error for a watch cancelled by the server.
pub(crate) fn canceled() -> Failure {
    Failure::new(Exit::Interrupted, "watch is canceled by the server")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watch_moves_away_from_members_that_cannot_serve_it() {
        for error in [EtcdError::NoLeader, EtcdError::NotSupportedForLearner, EtcdError::Stopped] {
            assert!(resumable(&Error::Etcd(error)), "{error:?}");
        }
        for error in [EtcdError::PermissionDenied, EtcdError::Compacted] {
            assert!(!resumable(&Error::Etcd(error)), "{error:?}");
        }
    }
}
