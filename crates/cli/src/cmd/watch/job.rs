//! Prints the responses of a watch, which the client library resumes after failures.

use std::path::PathBuf;

use stentor_client::history::Moment;
use stentor_client::{Client, Error, ErrorKind, KeyRange, Revision, WatchItem};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::WatchResponse;
use tokio::sync::mpsc;

use super::follow;
use super::handler::Handler;
use crate::failure::Result;
use crate::print::show;
use crate::session::Session;

/// A watch, and an optional program to run for each event.
#[derive(Clone, Debug)]
pub(crate) struct WatchJob {
    pub(crate) range: KeyRange,
    /// First revision; 0 for the next one.
    pub(crate) revision: i64,
    /// Moment after which the watch begins, instead of the revision.
    pub(crate) since: Option<Moment>,
    /// True to continue after a compaction or a restore.
    pub(crate) follow: bool,
    /// File with the position, which overrides `revision` and `since`.
    pub(crate) state: Option<PathBuf>,
    pub(crate) prev_kv: bool,
    pub(crate) progress_notify: bool,
    pub(crate) handler: Option<Handler>,
}

/// Watch id of the progress notifications that respond to a request.
const ALL_WATCHERS: i64 = -1;

/// The reason that servers give for rejecting an empty range.
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";

impl WatchJob {
    /// Prints events until the server cancels the watch. Each message on `progress_requests` asks for a progress
    /// notification.
    pub(crate) async fn run(
        self,
        client: &Client,
        session: &Session,
        mut progress_requests: mpsc::Receiver<()>,
    ) -> Result<()> {
        if self.follow || self.since.is_some() {
            return follow::run(&self, client, session).await;
        }

        let request = client.watch(self.range.clone());
        let mut request = match Revision::new(self.revision) {
            Some(Revision::ZERO) => request,
            Some(revision) => request.from(revision),
            // The revision is negative.
            None => return show_refusal(&refusal(EtcdError::Compacted.text().to_owned()), session),
        };
        if self.prev_kv {
            request = request.prev_kv();
        }

        let mut watch = match request.with_responses().await {
            // The library doesn't send a range that ends before it begins.
            Err(error) if error.kind() == ErrorKind::InvalidArgument => {
                return show_refusal(&refusal(EMPTY_RANGE.to_owned()), session);
            }
            started => started?,
        };

        // Count the user's progress requests. The library makes its own too, and the responses to those aren't printed.
        let mut pending_progress = 0_usize;
        // The library may recover from a refusal by getting a new token, so a refusal is printed only if the watch
        // ends.
        let mut last_refusal = None;
        loop {
            let item = tokio::select! {
                item = watch.next() => item,
                Some(()) = progress_requests.recv() => {
                    pending_progress += 1;
                    watch.control().request_progress();
                    continue;
                }
            };
            let response = match item {
                Some(Ok(WatchItem::Response(response))) => response,
                Some(Ok(_)) => continue,
                Some(Err(error)) => return show_end(error, last_refusal, session),
                None => return Ok(()),
            };

            if response.canceled || response.compact_revision > 0 {
                last_refusal = Some(*response);
            } else if !response.events.is_empty() {
                self.show(&response, session).await?;
            } else if self.wants_progress(&response, &mut pending_progress) {
                let revision = response.header.map_or(0, |header| header.revision);
                show(format!("progress notify: {revision}\n"))?;
                self.show(&response, session).await?;
            }
        }
    }

    /// Returns whether to print a progress notification. If it answers one of the user's requests, decrements
    /// `pending_progress`.
    fn wants_progress(&self, notification: &WatchResponse, pending_progress: &mut usize) -> bool {
        if notification.watch_id != ALL_WATCHERS {
            return self.progress_notify;
        }

        let is_requested = *pending_progress > 0;
        *pending_progress = pending_progress.saturating_sub(1);
        is_requested
    }

    /// Prints a response, and runs the program for its events.
    pub(super) async fn show(&self, response: &WatchResponse, session: &Session) -> Result<()> {
        show(session.printer.watch(response))?;
        match &self.handler {
            Some(handler) => handler.run_for_response(response).await,
            None => Ok(()),
        }
    }
}

/// Handles the error that ended a watch. Prints a refusal by the server as etcdctl does, and returns any other error.
fn show_end(error: Error, last_refusal: Option<WatchResponse>, session: &Session) -> Result<()> {
    if let Some(response) = last_refusal
        && is_cause_of(&response, &error)
    {
        return show_refusal(&response, session);
    }

    match error.server_message().and_then(EtcdError::from_text) {
        // The library reads a key before it watches, so the server has refused that read instead of the watch.
        Some(denied @ (EtcdError::PermissionDenied | EtcdError::UserEmpty)) => {
            let reason = format!(
                "rpc error: code = {:?} desc = {}",
                denied.code(),
                denied.text()
            );
            show_refusal(&refusal(reason), session)
        }
        _ => Err(error.into()),
    }
}

/// Returns whether this refusal by the server is what caused the library's error.
fn is_cause_of(refusal: &WatchResponse, error: &Error) -> bool {
    if refusal.compact_revision > 0 {
        return true;
    }

    match error.server_message() {
        Some(message) => refusal.cancel_reason.ends_with(message),
        None => refusal.cancel_reason.is_empty(),
    }
}

/// Builds the response with which a server would reject a watch.
fn refusal(cancel_reason: String) -> WatchResponse {
    WatchResponse {
        created: true,
        canceled: true,
        cancel_reason,
        ..WatchResponse::default()
    }
}

fn show_refusal(response: &WatchResponse, session: &Session) -> Result<()> {
    let reason = match response.cancel_reason.as_str() {
        _ if response.compact_revision > 0 => EtcdError::Compacted.text(),
        "" => EtcdError::FutureRev.text(),
        reason => reason,
    };
    eprintln!("watch was canceled ({reason})");

    if response.compact_revision > 0 {
        eprintln!(
            "History before revision {} is compacted. Add --follow to get the missed changes if the server has retained \
             them, or else the current keys.",
            response.compact_revision
        );
    }
    show(session.printer.watch(response))
}

#[cfg(test)]
mod tests {
    use stentor_testkit::TestServer;

    use super::*;
    use crate::session::Globals;

    #[tokio::test(start_paused = true)]
    async fn a_watch_ends_if_the_store_is_replaced_by_a_backup() {
        let server = TestServer::start().await.unwrap();
        let backup = server.save().unwrap();
        server.put("k", "lost").await.unwrap();
        let session = Session::new(&Globals::default(), |_| None, |_| unreachable!()).unwrap();
        let range = KeyRange::key("k");
        let job = WatchJob {
            range,
            revision: 0,
            since: None,
            follow: false,
            prev_kv: false,
            progress_notify: false,
            state: None,
            handler: None,
        };

        let client = server.client();
        let (progress, asked) = mpsc::channel(1);
        let replace = async {
            // The watcher takes the first request only once the server has confirmed it.
            progress.send(()).await.unwrap();
            drop(progress.reserve().await.unwrap());
            server.restore(&backup).await.unwrap();
        };

        let (ended, ()) = tokio::join!(job.run(&client, &session, asked), replace);
        let message = ended.unwrap_err().message.unwrap();
        assert!(
            message.contains("the store's history was replaced"),
            "{message}"
        );
    }
}
