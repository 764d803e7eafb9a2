//! Decides which cluster a client belongs to. Free of I/O and clocks.
//!
//! **A client stays with its own cluster while that serves at any endpoint. It moves to a related cluster if most of
//! its endpoints lead there, or else after a minute without its own.** It refuses unrelated clusters, and *copies*,
//! which it has seen serving beside its own.
//!
//! A cluster that [continues](Migration) the client's etcd needs no common ancestor. The client moves there without
//! waiting, so that its leases survive.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::keyspace::{ClusterIdentity, Migration};
use crate::transport::pool::health::Outage;

/// Time for which another cluster must have served before the client moves there or refuses it. A single endpoint may
/// be a load balancer, so the client's cluster gets a few more chances to respond. A guess.
const SUCCESSION_TIME: Duration = Duration::from_secs(3);

/// Time without its own cluster after which a client moves to a cluster that only a minority of its endpoints lead to.
/// It should outlast a restart of all members. A guess, which `docs/guides/agents.md` promises.
const MINORITY_TIME: Duration = Duration::from_secs(60);
const _: () = assert!(SUCCESSION_TIME.as_millis() <= MINORITY_TIME.as_millis());

/// Minimum time between two requests for the origin of the client's cluster, while these fail. A guess.
const ORIGIN_RETRY_TIME: Duration = Duration::from_secs(10);

/// The clusters that may take the place of a client's cluster.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Successors {
    /// Only a cluster that is [related](ClusterIdentity::is_related_to) to the client's cluster, or continues it.
    Related,
    Any,
}

/// The cluster to which a client belongs: the first one that responds, until a saved position names another one or a
/// successor replaces it.
#[derive(Default)]
pub(crate) struct Identity {
    own: ClusterIdentity,
    origin_lookup: OriginLookup,
    migration: Option<Migration>,
    /// True once a saved position has led to the cluster. No later position moves the client.
    is_confirmed: bool,
    endpoints: BTreeMap<usize, Sightings>,
}

/// Progress of asking the client's cluster for its origin.
#[derive(Default)]
enum OriginLookup {
    #[default]
    NotSent,
    Sent(Instant),
    Answered,
}

/// What has responded at an endpoint.
#[derive(Default)]
struct Sightings {
    /// Id of the cluster that responded last.
    last: u64,
    /// True if a cluster has responded here while the client belonged to it.
    was_own: bool,
    /// Another cluster that serves here, and since when. Forgotten whenever the client's cluster serves.
    candidate: Option<(u64, Instant)>,
    /// The last cluster that served here beside the client's cluster.
    copy: Option<u64>,
}

/// The standing of a cluster that serves while the client's cluster doesn't.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Candidacy {
    /// The client still waits for its own cluster.
    Early,
    /// The client moves there if the cluster continues its own, and waits otherwise.
    DueIfMigrated,
    /// The cluster has served beside the client's cluster, for example for staging.
    Copy,
    /// The client moves there if the cluster is among its [`Successors`], and refuses it otherwise.
    Due,
}

impl Identity {
    /// Returns the client's cluster, whose id is 0 before the first response.
    pub(crate) fn own(&self) -> ClusterIdentity {
        self.own
    }

    /// Returns the migration that has led to the client's cluster, as far as the cluster has told it.
    pub(super) fn migration(&self) -> Option<Migration> {
        self.migration
    }

    /// Records the cluster id in a response from endpoint `index`; 0 if the response has none. If it is another
    /// cluster, fails with the id of the client's cluster.
    pub(super) fn record_response(&mut self, index: usize, cluster: u64) -> Result<(), u64> {
        if cluster == 0 {
            return Ok(());
        }
        if self.own.id == 0 {
            self.own = ClusterIdentity::without_ancestors(cluster);
        }

        let seen = self.endpoints.entry(index).or_default();
        seen.last = cluster;
        if cluster != self.own.id {
            return Err(self.own.id);
        }

        seen.was_own = true;
        Ok(())
    }

    /// Records that an endpoint passed a check. If it leads to the client's cluster, the candidates are copies.
    ///
    /// A mere response doesn't prove this, since the last member of a cluster that is being replaced still responds.
    pub(super) fn record_passed_check(&mut self, index: usize) {
        if !self.is_own_cluster(index) {
            return;
        }

        for seen in self.endpoints.values_mut() {
            if let Some((cluster, _)) = seen.candidate.take() {
                seen.copy = Some(cluster);
            }
        }
    }

    /// Records that another cluster serves at an endpoint.
    pub(super) fn record_candidate(&mut self, index: usize, cluster: u64, now: Instant) {
        let candidate = &mut self.endpoints.entry(index).or_default().candidate;
        if candidate.is_none_or(|(known, _)| known != cluster) {
            *candidate = Some((cluster, now));
        }
    }

    /// Forgets the endpoints that the client no longer has.
    pub(super) fn retain_endpoints(&mut self, indexes: &[usize]) {
        self.endpoints.retain(|index, _| indexes.contains(index));
    }

    /// Returns whether the last response of an endpoint came from the client's cluster, or no cluster is known yet.
    pub(super) fn is_own_cluster(&self, index: usize) -> bool {
        let last = self.endpoints.get(&index).map(|seen| seen.last);
        self.own.id == 0 || last == Some(self.own.id)
    }

    /// Applies the rule to the cluster that serves at endpoint `index`, during an outage of the client's cluster.
    pub(super) fn candidacy(&self, index: usize, outage: &Outage) -> Candidacy {
        let Some(&Sightings {
            candidate: Some((cluster, seen_since)),
            was_own,
            ..
        }) = self.endpoints.get(&index)
        else {
            return Candidacy::Early;
        };

        let has_waited = outage.has_lasted_until(outage.since.max(seen_since) + SUCCESSION_TIME);
        if self.is_copy(cluster) {
            return if has_waited {
                Candidacy::Copy
            } else {
                Candidacy::Early
            };
        }

        let supporters = self.count(|seen| seen.leads_to(cluster));
        let has_majority = 2 * supporters > outage.endpoints;
        if has_waited && (has_majority || outage.has_lasted_until(outage.since + MINORITY_TIME)) {
            Candidacy::Due
        } else if has_majority || was_own {
            // The record of a migration isn't enough, since a stray endpoint may lead to the successor of another etcd
            // with the same id.
            Candidacy::DueIfMigrated
        } else {
            Candidacy::Early
        }
    }

    /// Returns whether a cluster has served beside the client's cluster, and hasn't taken its place since.
    ///
    /// An operator may start a restored cluster before stopping the old one, and then switch addresses or a load
    /// balancer. Such a cluster serves at most of the endpoints that used to lead to the client's cluster.
    fn is_copy(&self, cluster: u64) -> bool {
        let has_served_beside = self.count(|seen| seen.copy == Some(cluster)) > 0;
        let taken_over = self.count(|seen| seen.was_own && seen.leads_to(cluster));
        let has_taken_place = 2 * taken_over > self.count(|seen| seen.was_own);
        has_served_beside && !has_taken_place
    }

    fn count(&self, matches: impl Fn(&Sightings) -> bool) -> usize {
        self.endpoints.values().filter(|seen| matches(seen)).count()
    }

    /// Makes another cluster the client's own.
    pub(super) fn move_to(&mut self, cluster: ClusterIdentity, migration: Option<Migration>) {
        self.own = cluster;
        self.migration = migration;
        self.origin_lookup = OriginLookup::NotSent;
        for seen in self.endpoints.values_mut() {
            seen.candidate = None;
            seen.copy.take_if(|copy| *copy == cluster.id);
        }
    }

    /// Records that a saved position has led to a cluster. Returns false if an earlier position has led to another one.
    pub(super) fn confirm(&mut self, cluster: u64) -> bool {
        let was_confirmed = std::mem::replace(&mut self.is_confirmed, true);
        !was_confirmed || cluster == self.own.id
    }

    /// Returns the id of the client's cluster if its origin should be requested now.
    pub(super) fn begin_origin_request(&mut self, now: Instant) -> Option<u64> {
        let is_due = match self.origin_lookup {
            OriginLookup::NotSent => self.own.id != 0,
            OriginLookup::Sent(at) => now >= at + ORIGIN_RETRY_TIME,
            OriginLookup::Answered => false,
        };
        if !is_due {
            return None;
        }

        self.origin_lookup = OriginLookup::Sent(now);
        Some(self.own.id)
    }

    /// Records the origin of a cluster, unless the client has left that cluster meanwhile.
    pub(super) fn record_origin(&mut self, cluster: ClusterIdentity, migration: Option<Migration>) {
        if cluster.id == self.own.id {
            self.own = cluster;
            self.migration = migration;
            self.origin_lookup = OriginLookup::Answered;
        }
    }
}

impl Sightings {
    fn leads_to(&self, cluster: u64) -> bool {
        self.last == cluster && self.candidate.is_some()
    }
}
