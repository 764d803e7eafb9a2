//! Leader elections.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use async_stream::stream;
use bytes::Bytes;
use futures_core::Stream;
use futures_util::StreamExt;
use stentor_conventions::debug_fields;

use crate::awaitable::awaitable;
use crate::coordination::queue::{self, QueueKind, Session};
use crate::transport::runtime;
use crate::txn::{list, put};
use crate::{Client, Follow, IntoBytes, KeyRange, KeyValue, Lease, Ownership, Result, Update};

/// Leader election; see [`Client::election`]. Cheap to clone.
#[derive(Clone)]
pub struct Election {
    pub(super) client: Client,
    pub(super) name: Bytes,
}

/// Candidacy in an election; see [`Election::campaign`]. Await it to wait until elected, however long that takes, or call
/// [`lead`](Self::lead) to campaign again after each loss.
///
/// # Errors
/// Returns the errors of a [`Lock`](crate::request::Lock).
///
/// # Cancel safety
/// If the future is dropped, the candidacy is withdrawn in the background.
#[derive(Clone)]
#[must_use = "a candidate stands when it is awaited"]
pub struct Campaign {
    pub(super) election: Election,
    value: Bytes,
    pub(super) session: Session,
}

/// Leadership of an election; see [`Election::campaign`]. Dropping it resigns in the background;
/// [`resign`](Self::resign) waits for that.
///
/// **Leadership can be lost while it is held.** The methods of [`Ownership`], to which it dereferences, detect that and
/// protect writes.
#[derive(Debug)]
#[must_use = "a leadership that is dropped ends"]
pub struct Leadership(Ownership);

/// Request to observe the leader; see [`Election::observe`]. Await it to wait for the first result.
///
/// # Errors
/// Returns [`PermissionDenied`](crate::ErrorKind::PermissionDenied) and other permanent errors of a list.
///
/// # Cancel safety
/// Dropping the future cancels the request, which has no side effects.
#[derive(Clone, Debug)]
#[must_use = "nothing is observed until it is awaited"]
pub struct Observe(Election);

/// Stream of the leaders of an election: first the current leader's pair, then every later one, after a change of the
/// leader or a new proclamation. `None` if there is no leader. See [`Election::observe`].
///
/// It recovers from the same failures as a [`Reflector`](crate::Reflector). A slow or disconnected reader may miss
/// intermediate leaders, but always receives the latest one.
#[must_use = "streams do nothing unless polled"]
pub struct Observation {
    leaders: Pin<Box<dyn Stream<Item = Result<Option<KeyValue>>> + Send + Sync>>,
}

impl Client {
    /// Returns the election with this name. One candidate leads at a time; the others follow in the order in which they
    /// campaigned.
    ///
    /// Unlike [locks](Self::lock), elections are independent of each other: a candidate for `/leader/billing/eu` is
    /// none for `/leader/billing`.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// use std::time::Duration;
    ///
    /// let election = client.election("/leader/billing");
    /// let leadership = election.campaign("10.0.0.1:80").ttl(Duration::from_secs(5)).await?;
    /// tokio::select! {
    ///     why = leadership.lost() => eprintln!("somebody else may lead: {why}"),
    ///     _ = std::future::pending::<()>() => { /* lead */ }
    /// }
    /// leadership.resign().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn election(&self, name: impl IntoBytes) -> Election {
        Election {
            client: self.clone(),
            name: name.into_bytes(),
        }
    }
}

impl Election {
    /// Campaigns for leadership with a value that observers see while this candidate leads, such as its address.
    ///
    /// [`Campaign::lead`] runs a function whenever this candidate leads.
    ///
    /// Elections are compatible with etcd's own clients (`clientv3/concurrency`, `etcdctl elect`).
    pub fn campaign(&self, value: impl IntoBytes) -> Campaign {
        Campaign {
            election: self.clone(),
            value: value.into_bytes(),
            session: Session::default(),
        }
    }

    /// Returns the key and value of the current leader, or `None` if there is no leader.
    ///
    /// # Errors
    /// Returns the errors of a read; see [`Get`](crate::request::Get).
    ///
    /// # Cancel safety
    /// Dropping the future cancels the request, which has no side effects.
    pub async fn leader(&self) -> Result<Option<KeyValue>> {
        let range = self.candidates();
        let oldest = list(range.clone()).oldest_first().limit(1);
        let outcome = self.client.txn().then(oldest).await?;

        let is_candidate = |pair: &&KeyValue| !queue::is_nested(&range, pair.key());
        if outcome.pair(0).as_ref().is_none_or(is_candidate) {
            return Ok(outcome.pair(0).cloned());
        }

        // The oldest key belongs to another election, and no range excludes such keys.
        let listing = self.client.list(range.clone()).await?;
        let candidates = listing.pairs().iter().filter(is_candidate);
        Ok(candidates
            .min_by_key(|pair| pair.create_revision())
            .cloned())
    }

    /// Observes the leader and its changes.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// let mut leaders = client.election("/leader/billing").observe().await?;
    /// while let Some(leader) = leaders.next().await {
    ///     match leader? {
    ///         Some(leader) => println!("{:?} leads", leader.value_str()),
    ///         None => println!("nobody leads"),
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn observe(&self) -> Observe {
        Observe(self.clone())
    }

    fn candidates(&self) -> KeyRange {
        KeyRange::prefix(queue::prefix(&self.name))
    }
}

impl Campaign {
    /// Attaches the candidacy to an existing lease; see [`Lock::lease`](crate::request::Lock::lease). An expired lease
    /// can't be replaced: [`lead`](Self::lead) and a controller then end with [`LeaseLost`](crate::ErrorKind::LeaseLost). By
    /// default, each candidacy creates its own lease.
    pub fn lease(mut self, lease: &Lease) -> Self {
        self.session.given = Some(lease.clone());
        self
    }

    /// Sets the TTL of the lease created for the candidacy; see [`Lock::ttl`](crate::request::Lock::ttl).
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.session.ttl = ttl;
        self
    }

    async fn run(self) -> Result<Leadership> {
        let Election { client, name } = self.election;
        let ownership = Ownership::acquire(
            &client,
            QueueKind::Election,
            &name,
            self.session,
            self.value,
        )
        .await?;
        Ok(Leadership(ownership))
    }
}

impl Leadership {
    /// Changes the value of the leader without a new election.
    ///
    /// # Errors
    /// Returns [`LeaseLost`](crate::ErrorKind::LeaseLost) if this candidate doesn't lead any more, and the errors of a write.
    ///
    /// # Cancel safety
    /// If the future is dropped, the value may or may not have changed.
    pub async fn proclaim(&self, value: impl IntoBytes) -> Result<()> {
        let write = put(self.key(), value).lease(self.lease());
        self.txn().then(write).await?;
        Ok(())
    }

    /// Resigns, so that the next candidate leads.
    ///
    /// # Errors
    /// Returns the errors of [`LockGuard::unlock`](crate::LockGuard::unlock).
    ///
    /// # Cancel safety
    /// If the future is dropped, the call continues in the background.
    pub async fn resign(self) -> Result<()> {
        self.0.release().await
    }
}

impl Observation {
    /// Returns the current leader first, then each change. Errors are those of [`Follow::next`].
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<Option<KeyValue>>> {
        StreamExt::next(self).await
    }
}

impl Observe {
    async fn start(self) -> Result<Observation> {
        runtime::current()?;

        let range = self.0.candidates();
        let mut updates = self.0.client.follow(range.clone());
        let mut candidates = Candidates::new();
        updates
            .drain_until_synced(|update| update_candidates(&range, &mut candidates, update))
            .await?;

        Ok(Observation {
            leaders: Box::pin(leaders(range, candidates, updates)),
        })
    }
}

type Candidates = BTreeMap<Bytes, KeyValue>;

/// Returns the oldest candidate. Among candidates that one transaction has created, the lowest key wins.
fn leader_of(candidates: &Candidates) -> Option<KeyValue> {
    candidates
        .values()
        .min_by_key(|pair| pair.create_revision())
        .cloned()
}

/// Yields the current leader's pair, and again whenever that pair changes.
fn leaders(
    range: KeyRange,
    mut candidates: Candidates,
    mut updates: Follow,
) -> impl Stream<Item = Result<Option<KeyValue>>> {
    stream! {
        let mut leader = leader_of(&candidates);
        yield Ok(leader.clone());

        while let Some(update) = updates.next().await {
            match update {
                // The whole pair is compared: revisions alone are ambiguous if the store was replaced.
                Ok(Update::Synced(_)) if leader_of(&candidates) != leader => {
                    leader = leader_of(&candidates);
                    yield Ok(leader.clone());
                }
                Ok(update) => update_candidates(&range, &mut candidates, update),
                Err(error) => yield Err(error),
            }
        }
    }
}

fn update_candidates(range: &KeyRange, candidates: &mut Candidates, update: Update) {
    match update {
        Update::Put(pair) if queue::is_nested(range, pair.key()) => {}
        Update::Put(pair) => {
            candidates.insert(Bytes::copy_from_slice(pair.key()), pair.detached());
        }
        Update::Delete(pair) => {
            candidates.remove(pair.key());
        }
        // Nobody sees the empty map, since the leader is only determined at `Synced`.
        Update::Reset(_) => candidates.clear(),
        Update::Gap(_) | Update::Synced(_) => {}
    }
}

impl Stream for Observation {
    type Item = Result<Option<KeyValue>>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.leaders.as_mut().poll_next(cx)
    }
}

impl Deref for Leadership {
    type Target = Ownership;

    fn deref(&self) -> &Ownership {
        &self.0
    }
}

awaitable!(Campaign::run -> Leadership);
awaitable!(Observe::start -> Observation);

debug_fields!(Election { name });
debug_fields!(Campaign { election, session });
debug_fields!(Observation {});
