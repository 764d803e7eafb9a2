//! The parts of a run that depend on users: logins, permissions, and their revocation.

use anyhow::{Context, Result, bail};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::RangeRequest;

use super::Run;
use crate::differential::credentials::Credentials;
use crate::differential::differences::keeps_revoked;
use crate::differential::request::Request;
use crate::differential::response::Response;
use crate::differential::side::STREAMS;
use crate::differential::watcher::Watcher;

impl Run {
    /// Counts whether a user other than an administrator was permitted to do something, and checks the known
    /// permissions against the response.
    pub(super) fn check_permission(
        &mut self,
        by: Credentials,
        request: &Request,
        response: &Response,
    ) {
        let accounts = &self.generator.world.accounts;
        let by = if let Request::Watch(stream, _) = request {
            self.generator.opened_by(*stream)
        } else {
            by
        };
        let Some(user) = accounts
            .user(by)
            .filter(|user| accounts.enabled && !accounts.is_administrator(user))
        else {
            return;
        };
        let text = match response {
            Response::Watch(responses) => responses
                .first()
                .map_or("", |response| &response.cancel_reason),
            Response::Failed { text, .. } => text,
            _ => "",
        };
        // The reason of a refused watch contains the text.
        let refused = text.contains(EtcdError::PermissionDenied.text());
        if refused || text.is_empty() {
            self.coverage.count_permission(request, refused);
        }
        if let Request::Range(RangeRequest { key, range_end, .. }) = request
            && (refused || text.is_empty())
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
            for side in self
                .sides
                .iter_mut()
                .filter(|side| has_watchers && keeps_revoked(side.version).is_none())
            {
                let ended = side.streams[stream].confirmation().await;
                if !ended
                    .as_ref()
                    .is_err_and(|error| format!("{error:#}").contains("log in again"))
                {
                    bail!(
                        "{}: instead of the end of a deleted user's stream: {ended:?}",
                        side.version
                    );
                }
            }
            self.step_boxed(by, &Request::Reopen(stream)).await?;
        }
        Ok(())
    }

    /// Ends watchers without permission. A server that doesn't do so by itself gets a cancel request.
    pub(super) async fn end_revoked(&mut self) -> Result<()> {
        let accounts = &self.generator.world.accounts;
        let is_revoked = |watcher: &&Watcher| {
            let (key, range_end) = watcher.range();
            let opened_by = self.generator.opened_by(watcher.stream);
            let user = accounts.owner(opened_by);
            user.is_some_and(|user| !accounts.may_read(user, key, range_end))
        };
        let mut revoked: Vec<_> = self
            .watchers
            .iter()
            .filter(is_revoked)
            .map(|w| (w.stream, w.id))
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
                    let response = side.streams[*stream]
                        .confirmation()
                        .await
                        .context("a watcher without permission")?;
                    if !response.canceled
                        || !response
                            .cancel_reason
                            .contains(EtcdError::PermissionDenied.text())
                    {
                        bail!(
                            "{}: instead of the end of a watcher without permission: {response:?}",
                            side.version
                        );
                    }
                    ended.push((*stream, response.watch_id));
                }
            }
            ended.sort_unstable();
            if ended != revoked {
                bail!(
                    "{}: ended the watchers {ended:?} instead of {revoked:?}",
                    side.version
                );
            }
        }
        self.watchers
            .retain(|watcher| !revoked.contains(&(watcher.stream, watcher.id)));
        Ok(())
    }
}
