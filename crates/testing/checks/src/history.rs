//! Linearizability checker for the operations of clients.
//!
//! The log provides the order: each effective write has a revision, and each read reports the revision it was made at.
//! It is therefore sufficient to check that every response matches the state at its revision, that no revision is lower
//! than one known before the operation started, and that everything in the log was requested exactly once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use crate::keys::Keys;
use crate::log::{Log, Pair};

/// A client's request.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum ClientRequest {
    Put {
        key: String,
        value: Bytes,
        lease: i64,
    },
    Delete(Keys),
    /// Writes the keys if the first one was last modified at this revision (0: doesn't exist), otherwise reads.
    Txn {
        key: String,
        unless_changed_after: i64,
        writes: Vec<(String, Option<Bytes>)>,
        /// The lease of all its puts, or 0.
        lease: i64,
    },
    Read {
        keys: Keys,
        serializable: bool,
    },
    Revoke(i64),
}

impl ClientRequest {
    /// Returns a transaction whose comparison always holds.
    pub fn unconditional_txn(writes: Vec<(String, Option<Bytes>)>) -> ClientRequest {
        ClientRequest::Txn {
            key: "/none".to_owned(),
            unless_changed_after: 0,
            writes,
            lease: 0,
        }
    }

    /// Attaches the keys that the request puts to a lease.
    #[must_use]
    pub fn with_lease(mut self, id: i64) -> ClientRequest {
        if let ClientRequest::Put { lease, .. } | ClientRequest::Txn { lease, .. } = &mut self {
            *lease = id;
        }
        self
    }

    /// Returns whether the request only reads.
    pub fn is_read(&self) -> bool {
        matches!(self, ClientRequest::Read { .. })
    }
}

/// Key-value pairs by key.
pub type Pairs = BTreeMap<String, Pair>;

/// A response, without its revision.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum ClientResponse {
    Done,
    Deleted(i64),
    /// Result of a transaction: whether it changed data, or the pairs it read.
    Txn(Result<bool, Pairs>),
    Read(Pairs),
}

/// A request with its outcome.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub struct Operation {
    pub name: String,
    pub request: ClientRequest,
    /// The highest revision that any client knew when the request was sent.
    pub known: i64,
    /// The revision and response. `None` if the outcome is unknown.
    pub response: Option<(i64, ClientResponse)>,
}

/// A lease as its holder knows it.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs)]
pub struct LeaseLife {
    pub ttl: Duration,
    /// Time at which the last acknowledged grant or renewal was requested.
    pub renewed_at: Duration,
    /// Number of the lineage that has granted it. Others may have inherited it, but not its renewals.
    pub lineage: usize,
}

/// The operations of all clients in a run.
#[derive(Debug, Default)]
pub struct History {
    /// Operations in the order of their requests.
    pub operations: Vec<Operation>,
    /// Acknowledged leases by id.
    pub leases: BTreeMap<i64, LeaseLife>,
    /// The highest revision that any client knows.
    pub known: i64,
}

/// Result of a check.
pub struct Checked {
    /// Descriptions of the violations.
    pub wrong: Vec<String>,
    /// Number of revisions caused by expired leases.
    pub expiries: u64,
}

/// Maximum difference between the clocks of two hosts: one step of the simulation.
const SLACK: Duration = Duration::from_millis(10);

impl History {
    /// Records a request and returns its index.
    pub fn record_request(&mut self, name: String, request: ClientRequest) -> usize {
        self.operations.push(Operation {
            name,
            request,
            known: self.known,
            response: None,
        });
        self.operations.len() - 1
    }

    /// Records the response to a request.
    pub fn record_response(&mut self, at: usize, revision: i64, response: ClientResponse) {
        let Some(operation) = self.operations.get_mut(at) else {
            return;
        };
        operation.response = Some((revision, response));
        if !matches!(
            operation.request,
            ClientRequest::Read {
                serializable: true,
                ..
            }
        ) {
            self.record_revision(revision);
        }
    }

    /// Records a response of a lineage that runs next to the one in use. It says nothing about later responses.
    pub fn record_stray_response(&mut self, at: usize, revision: i64, response: ClientResponse) {
        if let Some(operation) = self.operations.get_mut(at) {
            operation.response = Some((revision, response));
        }
    }

    /// Records that a client has learned of a revision. Later responses must not be older.
    pub fn record_revision(&mut self, revision: i64) {
        self.known = self.known.max(revision);
    }

    /// Checks the history against the log.
    pub fn check(&self, log: &Log) -> Checked {
        self.check_lineages(std::slice::from_ref(log))
    }

    /// Checks the history against the logs of several [lineages](crate::lineages).
    pub fn check_lineages(&self, logs: &[Log]) -> Checked {
        let mut by_revision: BTreeMap<i64, Vec<&Operation>> = BTreeMap::new();
        for operation in &self.operations {
            if let Some((revision, _)) = operation.response {
                by_revision.entry(revision).or_default().push(operation);
            }
        }

        let mut wrong = Vec::new();
        let mut expiries = 0;
        let mut causes = Causes {
            unconfirmed: self.unconfirmed_deletes(),
            ..Causes::default()
        };
        for (lineage, log) in logs.iter().enumerate() {
            let mut state = StoreAt::base(log, lineage);
            let mut before = state.pairs.clone();
            for revision in log.revisions() {
                for change in log.at(std::mem::replace(&mut state.revision, revision)) {
                    change.apply(&mut before);
                }
                for change in log.at(revision) {
                    change.apply(&mut state.pairs);
                }

                let mut claims = 0;
                for operation in by_revision.remove(&revision).unwrap_or_default() {
                    match state.check_response(&before, operation) {
                        Ok(claimed) => claims += usize::from(claimed),
                        Err(error) => {
                            wrong.push(format!("{operation:.400?} at {revision}: {error}"))
                        }
                    }
                }
                if claims > 1 {
                    wrong.push(format!(
                        "{claims} writes were acknowledged with revision {revision}"
                    ));
                }

                match self.check_cause(&state, &before, claims == 1, &mut causes) {
                    Ok(has_expired) => expiries += u64::from(has_expired),
                    Err(error) => wrong.push(format!(
                        "revision {revision}: {error}: {:.400?}",
                        log.at(revision)
                    )),
                }
            }
        }

        for (revision, operations) in by_revision {
            wrong.push(format!(
                "{:.400?} has a response at revision {revision}, which no log has",
                operations.first()
            ));
        }
        Checked { wrong, expiries }
    }

    /// Returns the operations that may have deleted keys although no response says so, with their indices.
    fn unconfirmed_deletes(&self) -> Vec<(usize, &Operation)> {
        let is_unconfirmed = |operation: &Operation| match operation.request {
            ClientRequest::Delete(_) | ClientRequest::Txn { .. } => operation.response.is_none(),
            ClientRequest::Revoke(_) => true,
            ClientRequest::Put { .. } | ClientRequest::Read { .. } => false,
        };
        self.operations
            .iter()
            .enumerate()
            .filter(|(_, operation)| is_unconfirmed(operation))
            .collect()
    }

    /// Checks that the effect of a revision was requested before, and only once. Returns true if an expired lease
    /// caused it instead.
    fn check_cause(
        &self,
        state: &StoreAt<'_>,
        before: &Pairs,
        is_claimed: bool,
        causes: &mut Causes<'_>,
    ) -> Result<bool, String> {
        self.check_put_causes(state, before, causes)?;

        let changes = state.log.at(state.revision);
        let only_deletes = changes.iter().all(|change| change.after.is_none());
        if is_claimed || !only_deletes || changes.is_empty() {
            return Ok(false);
        }

        let mut candidates = Vec::new();
        for (at, operation) in &causes.unconfirmed {
            let responded_at = operation.response.as_ref().map(|(revision, _)| *revision);
            if operation.known < state.revision
                && responded_at.is_none_or(|revision| revision == state.revision)
                && state.check_effect(before, &operation.request).is_ok()
            {
                candidates.push(*at);
            }
        }
        let expiry = self.check_expiry(state, before);

        if candidates.is_empty() {
            return expiry.map(|()| true);
        }
        if expiry.is_err() && !causes.assign_delete(candidates, &mut BTreeSet::new()) {
            return Err("a delete took effect twice".to_owned());
        }
        Ok(false)
    }

    /// Checks that each value of a revision comes from an earlier request, which took effect only there.
    fn check_put_causes(
        &self,
        state: &StoreAt<'_>,
        before: &Pairs,
        causes: &mut Causes<'_>,
    ) -> Result<(), String> {
        let changes = state.log.at(state.revision);
        let writers: BTreeSet<_> = changes
            .iter()
            .filter_map(|change| change.after.as_ref())
            .map(|pair| writer(&pair.value))
            .collect();

        for at in writers {
            let at = at.ok_or("no request has written this value")?;
            let operation = self
                .operations
                .get(at)
                .ok_or("no request has written this value")?;

            let has_other_revision = operation
                .response
                .as_ref()
                .is_some_and(|(revision, _)| *revision != state.revision);
            if !causes.puts.insert(at) || has_other_revision {
                return Err(format!("{} took effect twice", operation.name));
            }
            if operation.known >= state.revision {
                return Err(format!(
                    "{} took effect before it was requested",
                    operation.name
                ));
            }
            state.check_effect(before, &operation.request)?;
        }
        Ok(())
    }

    /// Checks that a revision was caused by an expired lease.
    fn check_expiry(&self, state: &StoreAt<'_>, before: &Pairs) -> Result<(), String> {
        let leases: BTreeSet<_> = state
            .log
            .at(state.revision)
            .iter()
            .filter_map(|c| c.before.as_ref())
            .map(|p| p.lease)
            .collect();
        let lease = match leases.first() {
            Some(&lease) if leases.len() == 1 && lease != 0 => lease,
            _ => return Err("no request and no expired lease has deleted these keys".to_owned()),
        };
        state.check_effect(before, &ClientRequest::Revoke(lease))?;

        // If the response to the grant was lost, no client renews the lease.
        let life = match self.leases.get(&lease) {
            Some(life) if life.lineage == state.lineage => life,
            _ => return Ok(()),
        };

        let at = state.log.first_seen(state.revision).unwrap_or_default();
        if at + SLACK < life.renewed_at + life.ttl {
            return Err(format!(
                "lease {lease} expired too early, at {} ms: {life:?}",
                at.as_millis()
            ));
        }
        Ok(())
    }
}

/// The operations that have caused a revision so far, by index.
#[derive(Default)]
struct Causes<'a> {
    /// These are identified by their values.
    puts: BTreeSet<usize>,
    /// Each is assigned to a revision that only deletes, and maps to all operations that could have caused it.
    deletes: BTreeMap<usize, Vec<usize>>,
    /// The operations that can be assigned in this way.
    unconfirmed: Vec<(usize, &'a Operation)>,
}

impl Causes<'_> {
    /// Assigns one of the `candidates` to a revision, and reassigns earlier revisions if necessary (an augmenting path
    /// in a bipartite matching). Returns false if there are more revisions than operations.
    fn assign_delete(&mut self, candidates: Vec<usize>, tried: &mut BTreeSet<usize>) -> bool {
        for &at in &candidates {
            if tried.insert(at)
                && self
                    .deletes
                    .get(&at)
                    .cloned()
                    .is_none_or(|other| self.assign_delete(other, tried))
            {
                self.deletes.insert(at, candidates);
                return true;
            }
        }
        false
    }
}

/// Returns the operation that wrote a value: each value starts with its number.
fn writer(value: &[u8]) -> Option<usize> {
    let digits = value.split(|byte| *byte == b'.').next()?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// The state at a revision.
struct StoreAt<'a> {
    log: &'a Log,
    lineage: usize,
    pairs: Pairs,
    /// The keys that have a lease at any revision of the log. A large store has too many others to search them.
    leased: BTreeSet<String>,
    revision: i64,
}

impl StoreAt<'_> {
    fn base(log: &Log, lineage: usize) -> StoreAt<'_> {
        let pairs = log.pairs_at(log.base);
        let written = log
            .changes
            .iter()
            .filter_map(|change| Some((&change.key, change.after.as_ref()?)));
        let leased = pairs
            .iter()
            .chain(written)
            .filter(|(_, pair)| pair.lease != 0);
        let leased = leased.map(|(key, _)| key.clone()).collect();
        StoreAt {
            log,
            lineage,
            pairs,
            leased,
            revision: log.base,
        }
    }

    /// Checks that a response is correct at this revision. Returns whether the operation caused the revision.
    fn check_response(&self, before: &Pairs, operation: &Operation) -> Result<bool, String> {
        let Some((revision, response)) = &operation.response else {
            return Ok(false);
        };

        let is_serializable = matches!(
            operation.request,
            ClientRequest::Read {
                serializable: true,
                ..
            }
        );
        if *revision < operation.known && !is_serializable {
            return Err(format!(
                "revision {} was known before the request",
                operation.known
            ));
        }

        let writes = match (&operation.request, response) {
            (ClientRequest::Put { .. }, ClientResponse::Done) => true,
            (ClientRequest::Delete(_), ClientResponse::Deleted(deleted)) => *deleted > 0,
            (ClientRequest::Txn { .. }, ClientResponse::Txn(Ok(did))) => *did,
            (
                ClientRequest::Txn {
                    key,
                    unless_changed_after,
                    ..
                },
                ClientResponse::Txn(Err(read)),
            ) => {
                if modified(&self.pairs, key) == *unless_changed_after {
                    return Err("the transaction should have had an effect".to_owned());
                }
                self.check_read(&Keys::One(key.clone()), read)?;
                false
            }
            (ClientRequest::Read { keys, .. }, ClientResponse::Read(read)) => {
                self.check_read(keys, read)?;
                false
            }
            // The response doesn't show whether the lease had keys.
            (ClientRequest::Revoke(_), ClientResponse::Done) => return Ok(false),
            _ => return Err("the response doesn't match the request".to_owned()),
        };

        if !writes {
            self.check_no_effect(&operation.request, response)?;
            return Ok(false);
        }

        if *revision == operation.known {
            return Err("the revision of the write was known before the request".to_owned());
        }
        if let ClientResponse::Deleted(deleted) = response
            && usize::try_from(*deleted) != Ok(self.log.at(*revision).len())
        {
            return Err("the number of deleted keys is wrong".to_owned());
        }
        self.check_effect(before, &operation.request)?;
        Ok(true)
    }

    /// Checks that a request which has written nothing was right not to.
    fn check_no_effect(
        &self,
        request: &ClientRequest,
        response: &ClientResponse,
    ) -> Result<(), String> {
        match request {
            ClientRequest::Delete(keys) if keys.select(&self.pairs).next().is_some() => {
                Err("the request should have deleted keys".to_owned())
            }
            ClientRequest::Txn {
                key,
                unless_changed_after,
                ..
            } if matches!(response, ClientResponse::Txn(Ok(_)))
                && modified(&self.pairs, key) != *unless_changed_after =>
            {
                Err("the transaction should have had no effect".to_owned())
            }
            _ => Ok(()),
        }
    }

    fn check_read(&self, keys: &Keys, read: &Pairs) -> Result<(), String> {
        if keys.select(&self.pairs).eq(read.iter()) {
            Ok(())
        } else {
            Err("the result doesn't match the state at this revision".to_owned())
        }
    }

    /// Checks that a revision has the effect of this request on the previous state.
    fn check_effect(&self, before: &Pairs, request: &ClientRequest) -> Result<(), String> {
        let mut expected: Vec<(String, Option<(Bytes, i64)>)> = match request {
            ClientRequest::Put { key, value, lease } => {
                vec![(key.clone(), Some((value.clone(), *lease)))]
            }
            ClientRequest::Delete(keys) => keys
                .select(before)
                .map(|(key, _)| (key.clone(), None))
                .collect(),
            ClientRequest::Txn {
                key,
                unless_changed_after,
                writes,
                lease,
            } => {
                if modified(before, key) != *unless_changed_after {
                    return Err("the transaction should have had no effect".to_owned());
                }
                let kept = writes
                    .iter()
                    .filter(|(key, value)| value.is_some() || before.contains_key(key));
                kept.map(|(key, value)| (key.clone(), value.clone().map(|value| (value, *lease))))
                    .collect()
            }
            ClientRequest::Revoke(lease) => self
                .leased
                .iter()
                .filter(|key| before.get(*key).is_some_and(|pair| pair.lease == *lease))
                .map(|key| (key.clone(), None))
                .collect(),
            ClientRequest::Read { .. } => return Err("a read has no effect".to_owned()),
        };

        let mut found = Vec::new();
        for change in self.log.at(self.revision) {
            let after = change.after.as_ref();
            let put = after.map(|pair| (pair.value.clone(), pair.lease));
            found.push((change.key.clone(), put));
        }

        found.sort();
        expected.sort();
        if found == expected {
            Ok(())
        } else {
            Err("the changes don't match the request".to_owned())
        }
    }
}

fn modified(pairs: &Pairs, key: &str) -> i64 {
    pairs.get(key).map_or(0, |pair| pair.modified)
}

#[cfg(test)]
#[path = "history_tests.rs"]
mod tests;
