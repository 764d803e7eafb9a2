//! One attempt to promote the relay: a plan, which changes nothing, and its execution.

use std::collections::HashSet;
use std::path::Path;

use http::HeaderMap;
use stentor_client::{ErrorKind, raw};
use stentor_node::ProposeError;
use stentor_proto::EtcdError;
use stentor_proto::relaypb::{PromoteRequest, PromoteResponse};
use stentor_proto::storagepb::promotion_record::Phase;
use stentor_proto::storagepb::promotion_step::Step;
use stentor_proto::storagepb::{PromotionRecord, Takeover};
use stentor_state::snapshot::TableRows;
use tokio::time::{Instant, timeout};
use tracing::{info, warn};

use super::accounts::{self, Version};
use super::error::PromoteError;
use super::{PromotionSettings, checks, clients, fence, leases};
use crate::relay::Relay;
use crate::requests::Requests;
use crate::verify;

/// File in the data directory with a backup of the source, for a forced promotion.
const BACKUP: &str = "source-backup.db";

/// The highest TTL in seconds. etcd never deletes a key whose lease is missing.
const MAX_TTL_SECONDS: i64 = 9_000_000_000;

/// A promotion that has passed all checks.
pub(super) struct Plan<'a> {
    relay: &'a Relay,
    /// Connection to one member of the source, and the version of the users in `takeover`. `None` if it is forced.
    source: Option<(raw::Client, Version)>,
    takeover: Takeover,
    warnings: Vec<String>,
    /// Descriptions of the clients that are still at the source.
    clients: Vec<String>,
}

impl<'a> Plan<'a> {
    /// Runs the checks, and reads everything that can be read in advance. Cancel safe.
    pub(super) async fn new(
        requests: &'a Requests,
        settings: &PromotionSettings,
        request: PromoteRequest,
        caller: &HeaderMap,
    ) -> Result<Plan<'a>, PromoteError> {
        let relay = requests.relay();
        let directory = settings.directory.as_deref().ok_or(PromoteError::InMemory)?;
        checks::local(relay)?;
        match relay.source().newest().await {
            Ok(_) => {}
            Err(error) if !matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::DeadlineExceeded) => {
                return Err(error.into());
            }
            Err(_) if request.force => return Plan::forced(requests, directory, request.lease_ttl_seconds).await,
            Err(error) => return Err(PromoteError::Unreachable(error)),
        }
        // Check the caller first: all later calls use the relay's own credentials, which have the role root.
        requests.permissions.ask_administration(caller).await.map_err(PromoteError::Caller)?;
        if relay.promotion().state().phase() != Phase::Relaying {
            return Err(PromoteError::Busy);
        }
        let source = settings.connect(relay).await?;
        // Read the version before the snapshot. The other way round, a change in between would be missing from the
        // snapshot, and `fence` would still find the version unchanged.
        let version = accounts::version(&source).await?;
        let (members, mut warnings) = checks::source(relay, &source).await?;
        checks::catch_up(relay, &source).await?;
        // Equal revisions don't prove equal keys, since a restored source reuses revisions. This and the download take
        // long, so they come before the fence, while writes continue.
        verify::all_keys(relay).await?;
        let TableRows { auth, users, roles, .. } = match version {
            Version::Empty => TableRows::default(),
            // Another member may not have reached this version yet.
            _ => accounts::download(relay, source.endpoint().as_str(), directory.to_owned()).await?,
        };
        let (watching, unseen) = clients::with_watches(relay, settings, members).await;
        warnings.push(unseen);
        // The token may have expired meanwhile.
        let source = settings.connect(relay).await?;
        if auth.is_some_and(|auth| auth.enabled) {
            warnings.extend(checks::permissions_while_fenced(&source).await?);
        }
        let leases: Vec<_> = leases::read(&source, &leases::Leases::new()).await?.into_values().collect();
        let clients = [clients::with_leases(relay, &leases).await, watching].concat();
        let revision = checks::catch_up(relay, &source).await?.revision;
        let takeover = Takeover {
            revision,
            leases,
            auth,
            users,
            roles,
            unknown_ttl_seconds: MAX_TTL_SECONDS,
            ..Takeover::default()
        };
        Ok(Plan { relay, source: Some((source, version)), takeover, warnings, clients })
    }

    /// Plans a promotion without the source. It can't identify the caller then, so the backup in the data directory
    /// also serves as the consent of an operator.
    async fn forced(requests: &'a Requests, directory: &Path, ttl_seconds: i64) -> Result<Plan<'a>, PromoteError> {
        if ttl_seconds < 1 {
            return Err(PromoteError::LeaseTtl);
        }
        let relay = requests.relay();
        let path = directory.join(BACKUP);
        // This member alone may be cut off. A forced promotion fences nothing, so both clusters would accept writes.
        let others = relay.promotion().ask_other_members().await;
        if let Some((member, _)) = others.into_iter().find(|(_, answer)| answer.reaches) {
            return Err(PromoteError::SourceAnswers(member));
        }
        let TableRows { mut leases, auth, users, roles } = match accounts::read_backup(relay, path.clone()).await? {
            Some(rows) => rows,
            None if requests.permissions.is_open() => TableRows::default(),
            None => return Err(PromoteError::BackupNeeded(path)),
        };
        let view = relay.node().view();
        let lag = relay.lag();
        let mut unknown: HashSet<i64> = view.attachments().iter().map(|(_, id)| id.get()).collect();
        // Leases without keys may have ended since the backup, and the others may have been renewed.
        leases.retain(|lease| unknown.remove(&lease.id));
        leases.iter_mut().for_each(|lease| lease.remaining_seconds = 0);
        let lost = if relay.status().borrow().is_ready {
            format!("at least {} revisions, and any others of the last {} s", lag.revisions, lag.time.as_secs())
        } else {
            "their number and age are unknown, since this relay hasn't caught up since its start".to_owned()
        };
        let mut warnings = vec![
            "the source is not fenced: make sure that it never serves clients again".to_owned(),
            format!("changes that were not copied are lost: {lost}"),
            "revisions jump ahead and all history is compacted, so every watcher must read its keys again".to_owned(),
            format!("leases without keys are lost, and {} leases get a TTL of {ttl_seconds} s", unknown.len()),
        ];
        if relay.status().borrow().is_fenced {
            warnings.push("the source had a CORRUPT alarm: another relay may have taken over already".to_owned());
        }
        if !auth.is_some_and(|auth| auth.enabled) {
            warnings.push("authentication is disabled afterwards".to_owned());
        }
        let environment = &relay.node().local.environment;
        let takeover = Takeover {
            fence_id: 0,
            revision: view.revision().get(),
            source_term: relay.node().local.header_without_revision().raft_term,
            unknown_ttl_seconds: ttl_seconds.min(MAX_TTL_SECONDS),
            leases,
            auth,
            users,
            roles,
            lineage_id: (environment.random)(),
            unix_ms: (environment.wall_unix_ms)(),
        };
        Ok(Plan { relay, source: None, takeover, warnings, clients: Vec::new() })
    }

    /// Describes the promotion.
    pub(super) fn report(mut self) -> PromoteResponse {
        if self.source.is_some() && !self.takeover.leases.is_empty() {
            let advice = "leases don't expire here until they have expired at the source: after you have stopped it, \
                          run `stentorctl relay detach`";
            self.warnings.push(advice.to_owned());
        }
        PromoteResponse {
            forced: self.source.is_none(),
            revision: self.takeover.revision,
            fence_id: self.takeover.fence_id,
            keys: self.relay.node().view().keys(),
            leases: self.takeover.leases.len() as u64,
            users: self.takeover.users.len() as u64,
            roles: self.takeover.roles.len() as u64,
            warnings: self.warnings,
            source_clients: self.clients,
            ..PromoteResponse::default()
        }
    }

    /// Promotes the relay. If the future is dropped, writes wait for [`fence::undo_abandoned`].
    pub(super) async fn execute(mut self) -> Result<PromoteResponse, PromoteError> {
        let node = self.relay.node();
        let start = Instant::now();
        if self.source.is_some() {
            // The id 0 would make the promotion a forced one.
            self.takeover.fence_id = (node.local.environment.random)().max(1);
        }
        let id = self.takeover.fence_id;
        info!(fence_id = format!("{id:x}"), forced = id == 0, "taking over from the source");
        let fenced = timeout(node.local.settings.time_limit(), self.fence()).await;
        let completed = match fenced.unwrap_or(Err(PromoteError::TooSlow)) {
            Ok(()) => self.complete().await,
            failed => failed,
        };
        if let Err(error) = completed {
            warn!(%error, "the promotion failed");
            // This is safe even if the result of Complete is unknown: the log decides between it and Abort.
            if id != 0
                && let Err(error) = fence::undo(self.relay, id).await
            {
                warn!(%error, "can't undo the promotion yet");
            }
            return Err(error);
        }
        let pause_ms = start.elapsed().as_millis() as u64;
        let PromotionRecord { revision, lineage_revision, .. } = node.promotion.state();
        Ok(PromoteResponse { pause_ms, revision, lineage_revision, ..self.report() })
    }

    /// Makes the source refuse writes, and reads its final state.
    ///
    /// The order keeps two rules: the clusters never accept writes at the same time, and nothing that the source has
    /// acknowledged is lost. See the test `an_interrupted_promotion_is_completed_or_undone`.
    async fn fence(&mut self) -> Result<(), PromoteError> {
        let Some((source, version)) = &self.source else { return Ok(()) };
        let id = self.takeover.fence_id;
        let known = self.takeover.leases.iter().map(|lease| (lease.id, *lease)).collect();
        // Commit Begin first: after a crash, `undo_abandoned` finds the alarm by the logged id. An unrecorded alarm
        // would block the source's writes until an operator disarmed it. Begin also picks one of several concurrent
        // attempts, and makes all members hold back the answers to renewals, which the alarm doesn't stop. Otherwise a
        // client could rely on a renewal that came after its lease was read.
        if self.relay.promotion().advance(Step::Begin(id)).await?.fence_id != id {
            return Err(PromoteError::Busy);
        }
        fence::raise(source, id).await?;
        // Only now are the revision and the set of leases final. Ask the member that has raised the alarm: etcd lists
        // leases from its local state, and another member may not have applied the last grant yet.
        let (last, leases) = tokio::join!(checks::catch_up(self.relay, source), leases::read(source, &known));
        let last = last?;
        let leases = leases?;
        // Check after reading. If the alarm was disarmed meanwhile, what was read isn't final. The check of the plan
        // can't replace this one, since two relays can both pass it before either raises its alarm. Users and roles can
        // change despite the alarm, so they are compared as late as possible.
        let (fenced, current) = tokio::join!(fence::check(source, Some(id)), accounts::version(source));
        fenced?;
        if current? != *version {
            return Err(PromoteError::Changed("users or roles"));
        }
        let extended = leases.values().filter(|lease| lease.remaining_seconds == 0).count();
        if extended > 0 {
            self.warnings.push(format!("{extended} leases start again with their full TTL, to keep the pause short"));
        }
        self.takeover.revision = last.revision;
        self.takeover.source_term = last.raft_term;
        self.takeover.leases = leases.into_values().collect();
        Ok(())
    }

    /// Takes over in one log entry, so that no member accepts writes without the leases and users. After a fence, the
    /// entry has no effect if the attempt was aborted, or if the copy isn't at the revision that `fence` has read.
    async fn complete(&self) -> Result<(), PromoteError> {
        match self.relay.promotion().advance(Step::Complete(self.takeover.clone())).await {
            Ok(state) if state.phase() == Phase::Promoted => Ok(()),
            Ok(_) if self.source.is_none() => Err(PromoteError::Busy),
            Ok(state) if state.phase() == Phase::Promoting => Err(PromoteError::Changed("keys")),
            Ok(_) => Err(PromoteError::TooSlow),
            Err(error @ ProposeError::Etcd(EtcdError::RequestTooLarge)) => Err(error.into()),
            Err(error) => Err(PromoteError::Unknown(error)),
        }
    }
}
