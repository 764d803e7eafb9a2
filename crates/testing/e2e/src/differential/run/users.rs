//! The parts of a run that depend on users: logins, permissions, and their revocation.

use anyhow::{Context, Result, ensure};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::RangeRequest;

use super::DifferentialRun;
use crate::differential::credentials::Credentials;
use crate::differential::differences::keeps_revoked;
use crate::differential::request::Request;
use crate::differential::response::ComparedResponse;
use crate::differential::side::{ComparedServer, STREAMS};
use crate::differential::watcher::WatcherModel;

impl DifferentialRun {
    /// Counts whether a user other than an administrator was permitted to do something, and checks the known
    /// permissions against the response.
    pub(super) fn check_permission(
        &mut self,
        by: Credentials,
        request: &Request,
        response: &ComparedResponse,
    ) {
        let accounts = &self.generator.world.accounts;
        let by = if let Request::Watch(stream, _) = request {
            self.generator.opened_by(*stream)
        } else {
            by
        };
        let Some(user) = accounts.user(by) else {
            return;
        };
        if !accounts.enabled || accounts.is_administrator(user) {
            return;
        }

        // The reason of a refused watch contains the text of the error. Other errors say nothing about permissions.
        let error = error_text(response);
        let refused = error.contains(EtcdError::PermissionDenied.text());
        if !refused && !error.is_empty() {
            return;
        }
        self.coverage.count_permission(request, refused);

        if let Request::Range(RangeRequest { key, range_end, .. }) = request
            && (range_end.is_empty() || range_end[..] == b"\0"[..] || key < range_end)
            && refused == accounts.may_read(user, key, range_end)
        {
            let granted = accounts.roles_of(user);
            let granted: Vec<_> = granted
                .iter()
                .map(|role| (role, accounts.permissions(role)))
                .collect();
            let outcome = if refused { "refused" } else { "permitted" };
            self.differ(format!(
                "{outcome}, which doesn't follow from the permissions of {user}: {granted:?}"
            ));
        }
    }

    /// Logs an administrator in, if authentication is enabled.
    pub(super) async fn log_in(&mut self) -> Result<()> {
        if self.generator.world.accounts.enabled {
            let login = self.generator.administrator_login();
            self.step_boxed(Credentials::Missing, &login).await?;
        }
        Ok(())
    }

    /// Opens all streams again after authentication was enabled, because they have no user.
    pub(super) async fn reconnect(&mut self) -> Result<()> {
        self.log_in().await?;
        let by = self.generator.world.accounts.administrator();
        for stream in 0..STREAMS {
            self.step_boxed(by, &Request::Reopen(stream)).await?;
        }
        self.observe().await
    }

    /// Logs the administrator in again if it has another password now. Its observers continue.
    pub(super) async fn renew_login(&mut self) -> Result<()> {
        if self.generator.world.accounts.administrator() == Credentials::Missing {
            self.log_in().await?;
        }
        Ok(())
    }

    async fn observe(&mut self) -> Result<()> {
        let by = self.generator.world.accounts.administrator();
        let revision = self.generator.world.revision;
        for side in &mut self.sides {
            side.observe(by, revision + 1).await?;
        }
        self.observed_from = (revision, self.history.len());
        Ok(())
    }

    /// Opens the streams that have no user again, with the same token. Stentor must have ended those with watchers.
    pub(super) async fn reopen_without_user(&mut self) -> Result<()> {
        for stream in 0..STREAMS {
            let accounts = &self.generator.world.accounts;
            let by = self.generator.opened_by(stream);
            if !accounts.enabled || accounts.owner(by).is_some() {
                continue;
            }

            let has_watchers = self.watchers.iter().any(|watcher| watcher.stream == stream);
            for side in &mut self.sides {
                if has_watchers && keeps_revoked(side.version).is_none() {
                    await_end_of_stream(side, stream).await?;
                }
            }

            self.step_boxed(by, &Request::Reopen(stream)).await?;
        }
        Ok(())
    }

    /// Ends watchers without permission. A server that doesn't do so by itself gets a cancel request.
    pub(super) async fn end_revoked(&mut self) -> Result<()> {
        let mut revoked: Vec<_> = self
            .watchers
            .iter()
            .filter(|watcher| self.is_revoked(watcher))
            .map(|watcher| (watcher.stream, watcher.id))
            .collect();
        revoked.sort_unstable();

        for side in &mut self.sides {
            let mut ended = Vec::new();
            for (stream, id) in &revoked {
                if let Some(known) = keeps_revoked(side.version) {
                    self.coverage.add(format!("difference {}", known.id));
                    side.execute(Credentials::Missing, &Request::Cancel(*stream, *id))
                        .await?;
                    ended.push((*stream, *id));
                } else {
                    ended.push((*stream, await_revoked_watcher(side, *stream).await?));
                }
            }

            ended.sort_unstable();
            ensure!(
                ended == revoked,
                "{}: ended the watchers {ended:?} instead of {revoked:?}",
                side.version
            );
        }

        self.watchers
            .retain(|watcher| !revoked.contains(&(watcher.stream, watcher.id)));
        Ok(())
    }

    /// Returns whether the user of a watcher still exists, but may no longer read its range.
    fn is_revoked(&self, watcher: &WatcherModel) -> bool {
        let accounts = &self.generator.world.accounts;
        let Some(user) = accounts.owner(self.generator.opened_by(watcher.stream)) else {
            return false;
        };

        let (key, range_end) = watcher.range();
        !accounts.may_read(user, key, range_end)
    }
}

/// Returns the text of an error or the reason of a refused watch, and an empty text for a success.
fn error_text(response: &ComparedResponse) -> &str {
    match response {
        ComparedResponse::Watch(responses) => responses
            .first()
            .map_or("", |response| &response.cancel_reason),
        ComparedResponse::Failed { text, .. } => text,
        _ => "",
    }
}

/// Waits until the server ends a stream because its user was deleted.
async fn await_end_of_stream(side: &mut ComparedServer, stream: usize) -> Result<()> {
    let ended = side.streams[stream].confirmation().await;
    ensure!(
        matches!(&ended, Err(error) if format!("{error:#}").contains("log in again")),
        "{}: instead of the end of a deleted user's stream: {ended:?}",
        side.version
    );
    Ok(())
}

/// Waits until the server cancels a watcher for lack of permission. Returns the watcher's id.
async fn await_revoked_watcher(side: &mut ComparedServer, stream: usize) -> Result<i64> {
    let response = side.streams[stream]
        .confirmation()
        .await
        .context("a watcher without permission")?;

    let denied = EtcdError::PermissionDenied.text();
    ensure!(
        response.canceled && response.cancel_reason.contains(denied),
        "{}: instead of the end of a watcher without permission: {response:?}",
        side.version
    );
    Ok(response.watch_id)
}
