use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use futures_util::StreamExt;
use stentor_proto::debug_fields;

use crate::error_policy::ErrorPolicy;
use crate::feed::Feed;
use crate::follow::known::Known;
use crate::follow::list::{List, Opening};
use crate::follow::task::{Report, Step, Task};
use crate::follow::update::Details;
use crate::{Client, Error, KeyRange, KeyValue, Position, Result, Update};

/// Number of pages or watch responses that are read ahead, so that a slow program rarely lets compaction overtake a list.
const READ_AHEAD: usize = 16;

/// Stream of the keys of a range, and then of their changes; see [`Client::follow`].
///
/// Use it as a [`Stream`] or call [`next`](Self::next). It starts when the first update is requested, and stops when it is
/// dropped. After a reset, it keeps the keys of the range in memory, but not their values.
#[must_use = "nothing is followed until an update is requested"]
pub struct Follow<V = KeyValue> {
    client: Client,
    range: KeyRange,
    convert: Box<dyn Fn(KeyValue) -> V + Send + Sync>,
    /// The position from the program's last run. Kept until the task starts.
    saved: Option<Position>,
    prev_kv: bool,
    reports: Option<Feed<Report>>,
    updates: std::vec::IntoIter<(Update, Details)>,
    details: Details,
}

impl Client {
    /// Follows a range of keys for ever: yields the existing keys, a mark that they are complete, and then every change.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// use std::collections::BTreeSet;
    /// use stentor_client::{KeyRange, Update};
    ///
    /// let mut running = BTreeSet::new();
    /// let mut stale = BTreeSet::new();
    /// let mut tasks = client.follow(KeyRange::prefix("/task/17/"));
    /// while let Some(update) = tasks.next().await {
    ///     match update? {
    ///         Update::Reset(_) => stale = running.clone(),
    ///         Update::Put(task) => {
    ///             stale.remove(task.key());
    ///             running.insert(task.key().clone());
    ///         }
    ///         Update::Delete(task) => {
    ///             running.remove(task.key());
    ///         }
    ///         Update::Gap(gap) => eprintln!("{gap}"),
    ///         Update::Synced(_) => {
    ///             while let Some(key) = stale.pop_first() {
    ///                 running.remove(&key);
    ///             }
    ///             println!("the tasks are {running:?}");
    ///         }
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// It waits out any outage. If the server no longer has the missed changes, it yields a [`Gap`](Update::Gap) and then the
    /// net changes. Where deletes can't be known, as at the start and after a restore, it yields a [`Reset`](Update::Reset)
    /// and then all keys.
    ///
    /// For values of your own type, see `Collection::follow`.
    pub fn follow(&self, range: KeyRange) -> Follow {
        Follow::new(self, range, |pair| pair)
    }
}

impl<V> Follow<V> {
    pub(crate) fn new(
        client: &Client,
        range: KeyRange,
        convert: impl Fn(KeyValue) -> V + Send + Sync + 'static,
    ) -> Self {
        Follow {
            client: client.clone(),
            range,
            convert: Box::new(convert),
            saved: None,
            prev_kv: false,
            reports: None,
            updates: Default::default(),
            details: Details::NONE,
        }
    }

    /// Begins with what has changed since a saved position, instead of with all keys. `None` is for the first run.
    ///
    /// Save the position of a [`Synced`](Update::Synced) after you have handled the updates before it. The program may then
    /// crash at any moment, and still ends up with the store's keys. Updates since that position can come again; see
    /// also [`checkpoint`](Self::checkpoint).
    ///
    /// The position of another range is an [`InvalidArgument`](crate::ErrorKind::InvalidArgument). A cluster that is neither
    /// the position's nor restored from it is an [`OtherCluster`](crate::ErrorKind::OtherCluster), unless you
    /// [accept it](crate::ClientBuilder::accept_replaced_cluster).
    ///
    /// This program needs every change, and so stops if it has missed any:
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// # fn load() -> Option<stentor_client::Position> { None }
    /// # fn save(_: stentor_client::Position) {}
    /// use stentor_client::{Gap, KeyRange, Reset, Update};
    ///
    /// let mut orders = client.follow(KeyRange::prefix("/orders/")).resume(load());
    /// while let Some(update) = orders.next().await {
    ///     match update? {
    ///         Update::Put(order) | Update::Delete(order) => println!("{:?} has changed", order.key()),
    ///         Update::Gap(Gap { cause, .. }) | Update::Reset(Reset { cause: Some(cause), .. }) => return Err(cause),
    ///         Update::Reset(_) => println!("the existing orders follow"),
    ///         Update::Synced(position) => save(position),
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn resume(self, position: impl Into<Option<Position>>) -> Self {
        Follow {
            saved: position.into(),
            reports: None,
            updates: Default::default(),
            ..self
        }
    }

    /// Returns the next update. Without a server, it waits indefinitely.
    ///
    /// # Errors
    /// Returns errors that [need an operator](crate#errors-in-the-background), such as a revoked permission. The
    /// stream keeps its position and retries with backoff, so you may log the error and go on.
    ///
    /// It ends only after a permanent error: a closed client, a wrong password, an invalid range, or the position of
    /// another range or cluster.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<Update<V>>> {
        StreamExt::next(self).await
    }

    /// Returns a position to save after handling the last update, if that has completed a revision of a backlog.
    ///
    /// No [`Synced`](Update::Synced) comes until the program has caught up. Save these positions too, and a crash doesn't
    /// make it start a long backlog again.
    pub fn checkpoint(&self) -> Option<&Position> {
        self.details.checkpoint.as_ref()
    }

    /// Requests the pair that each change has replaced, for [`prev`](Self::prev). Call it before the first update.
    #[cfg(feature = "raw")]
    pub fn prev_kv(self) -> Self {
        Follow {
            prev_kv: true,
            ..self
        }
    }

    /// Returns the pair that the last update has replaced. Listed keys and net changes have none.
    #[cfg(feature = "raw")]
    pub fn prev(&self) -> &crate::Prev {
        &self.details.prev
    }

    /// Passes on the updates before the first mark.
    pub(crate) async fn existing(&mut self, mut take: impl FnMut(Update<V>)) -> Result<()> {
        loop {
            match self.next().await.ok_or_else(Error::closed)?? {
                Update::Synced(_) => return Ok(()),
                update => take(update),
            }
        }
    }

    /// Returns the reports of the task, and starts it the first time.
    pub(crate) fn reports(&mut self) -> &mut Feed<Report> {
        self.reports.get_or_insert_with(|| {
            spawn(
                self.client.clone(),
                self.range.clone(),
                self.prev_kv,
                self.saved.take(),
            )
        })
    }
}

/// Has no type parameter, so that the task is compiled in this crate and not again in each program.
fn spawn(client: Client, range: KeyRange, prev_kv: bool, saved: Option<Position>) -> Feed<Report> {
    let runtime = client.core.runtime().clone();
    let first = match saved {
        Some(_) => Step::Identify,
        None => Step::List(List::new(Opening::Reset(None))),
    };

    Feed::spawn(&runtime, READ_AHEAD, |output| async move {
        let known = Known::new(client.namespace.clone(), &range, saved)?;
        let start = client.namespace.text(range.covering().start());
        let task = Task {
            client,
            range,
            prev_kv,
            known,
            output,
            errors: ErrorPolicy::new(format!("following {start}")),
        };
        task.run(first).await
    })
}

impl<V> Stream for Follow<V> {
    type Item = Result<Update<V>>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some((update, details)) = self.updates.next() {
                self.details = details;
                return Poll::Ready(Some(Ok(match update {
                    Update::Reset(reset) => Update::Reset(reset),
                    Update::Put(pair) => Update::Put((self.convert)(pair)),
                    Update::Delete(pair) => Update::Delete(pair),
                    Update::Gap(gap) => Update::Gap(gap),
                    Update::Synced(position) => Update::Synced(position),
                })));
            }
            match ready!(self.reports().poll_next(cx)?) {
                None => return Poll::Ready(None),
                Some(Report::Updates(updates)) => self.updates = updates.into_iter(),
                Some(Report::Watching(_) | Report::Interrupted { .. }) => {}
                Some(Report::Failed(error)) => return Poll::Ready(Some(Err(error))),
            }
        }
    }
}

debug_fields!(Follow<V> { range });
