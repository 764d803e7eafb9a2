use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_core::Stream;
use futures_util::StreamExt;
use stentor_proto::debug_fields;

use crate::feed::Feed;
use crate::follow::known::Known;
use crate::follow::list::{List, Values};
use crate::follow::task::{Report, Task};
use crate::{Client, Error, KeyRange, KeyValue, Position, Prev, Result, Revision, Update};

/// Number of pages or watch responses that are read ahead, so that a slow program rarely lets compaction overtake a list.
const READ_AHEAD: usize = 16;

/// Stream of the keys of a range, and then of their changes; see [`Client::follow`].
///
/// Use it as a [`Stream`] or call [`next`](Self::next). It starts when the first update is requested, and stops when it is
/// dropped. It keeps the keys of the range in memory, but not their values.
#[must_use = "nothing is followed until an update is requested"]
pub struct Follow<V = KeyValue> {
    client: Client,
    range: KeyRange,
    convert: Box<dyn Fn(KeyValue) -> V + Send + Sync>,
    /// The keys that the program knows from its last run. Kept until the task starts.
    saved: Option<Known>,
    prev_kv: bool,
    reports: Option<Feed<Report>>,
    updates: std::vec::IntoIter<(Update, Prev)>,
    prev: Prev,
    retries: RetryPolicy,
}

/// The failures that are retried without telling the caller.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RetryPolicy {
    /// Only outages are retried, so that a program with wrong settings fails at its start.
    Starting,
    /// The failures that a watch retries too.
    Running,
    /// All failures.
    Unlimited,
}

impl Client {
    /// Follows a range of keys for ever: yields the existing keys, a mark that they are complete, and then every change.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// use stentor_client::{KeyRange, Update};
    ///
    /// let mut tasks = client.follow(KeyRange::prefix("/task/17/"));
    /// while let Some(update) = tasks.next().await {
    ///     match update? {
    ///         Update::Put(task) => println!("start {:?}", task.key()),
    ///         Update::Delete(task) => println!("stop {:?}", task.key()),
    ///         // A program that needs every change returns `gap.cause` here.
    ///         Update::Gap(gap) => eprintln!("{gap}"),
    ///         Update::Synced(_) => {}
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// It waits out any outage. If the missed changes were compacted meanwhile, it reads them from the server's retained
    /// history (Stentor's `--history-retention`). Without that, and after a restore, it yields a [`Gap`](Update::Gap) and
    /// then the net difference, including deletions.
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
            prev: Prev::NotAsked,
            retries: RetryPolicy::Starting,
        }
    }

    /// Continues after a position that the program has saved, instead of beginning with the existing keys.
    ///
    /// As long as the server has the changes since then, they are all delivered, including deletions. `keys` matters
    /// only in a [gap](Update::Gap): it names the keys that the program had at that position, each with its
    /// [`mod_revision`](KeyValue::mod_revision). **A gap can't report the deletion of a key that was neither named nor
    /// yielded since**, and yields such a key again if it still exists. After a restore, it yields the named keys again too.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// # fn load() -> Option<String> { None }
    /// # fn save(_: String) {}
    /// use stentor_client::{KeyRange, Update};
    ///
    /// let mut orders = client.follow(KeyRange::prefix("/orders/"));
    /// if let Some(saved) = load() {
    ///     orders = orders.resume(saved.parse()?, []);
    /// }
    /// while let Some(update) = orders.next().await {
    ///     match update? {
    ///         Update::Put(order) | Update::Delete(order) => println!("{:?} has changed", order.key()),
    ///         Update::Gap(gap) => return Err(gap.cause.into()),
    ///         Update::Synced(position) => save(position.to_string()),
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn resume(
        self,
        position: Position,
        keys: impl IntoIterator<Item = (Bytes, Revision)>,
    ) -> Self {
        let keys = keys.into_iter().filter(|(key, _)| self.range.contains(key));
        Follow {
            saved: Some(Known::new(position, keys)),
            reports: None,
            updates: Default::default(),
            ..self
        }
    }

    /// Returns the next update. Without a server, it waits indefinitely.
    ///
    /// # Errors
    /// Returns errors that need an operator, such as [`PermissionDenied`](crate::ErrorKind::PermissionDenied). The
    /// stream keeps its position and retries with backoff, so you may log the error and go on.
    ///
    /// It ends only after a permanent error: a closed client, a wrong password, an invalid range, or the position of
    /// another range.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<Update<V>>> {
        StreamExt::next(self).await
    }

    /// Requests the pair that each change has replaced, for [`prev`](Self::prev). Call it before the first update.
    #[cfg(feature = "raw")]
    pub fn prev_kv(self) -> Self {
        Follow {
            prev_kv: true,
            ..self
        }
    }

    /// Returns the pair that the last update has replaced. Existing keys and the differences of gaps have none.
    #[cfg(feature = "raw")]
    pub fn prev(&self) -> &Prev {
        &self.prev
    }

    /// Passes on the updates before the first mark. From then on, only permanent errors are yielded.
    pub(crate) async fn existing(&mut self, mut take: impl FnMut(Update<V>)) -> Result<()> {
        loop {
            match self.next().await.ok_or_else(Error::closed)?? {
                Update::Synced(_) => break,
                update => take(update),
            }
        }
        self.retries = RetryPolicy::Unlimited;
        Ok(())
    }

    /// Returns the reports of the task, and starts it the first time.
    pub(crate) fn reports(&mut self) -> &mut Feed<Report> {
        self.reports.get_or_insert_with(|| {
            let list = self
                .saved
                .is_none()
                .then(|| List::new(Values::Changed, None));
            let known = self
                .saved
                .take()
                .unwrap_or_else(|| Known::new(Revision::ZERO.into(), []));
            spawn(
                self.client.clone(),
                self.range.clone(),
                self.prev_kv,
                known,
                list,
            )
        })
    }
}

/// Has no type parameter, so that the task is compiled in this crate and not again in each program.
fn spawn(
    client: Client,
    range: KeyRange,
    prev_kv: bool,
    known: Known,
    list: Option<List>,
) -> Feed<Report> {
    let runtime = client.core.runtime().clone();
    Feed::spawn(&runtime, READ_AHEAD, |output| {
        Task {
            client,
            range,
            prev_kv,
            known,
            output,
        }
        .run(list)
    })
}

impl<V> Stream for Follow<V> {
    type Item = Result<Update<V>>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some((update, prev)) = self.updates.next() {
                self.prev = prev;
                return Poll::Ready(Some(Ok(match update {
                    Update::Put(pair) => Update::Put((self.convert)(pair)),
                    Update::Delete(pair) => Update::Delete(pair),
                    Update::Gap(gap) => Update::Gap(gap),
                    Update::Synced(position) => Update::Synced(position),
                })));
            }
            match ready!(self.reports().poll_next(cx)?) {
                None => return Poll::Ready(None),
                Some(Report::Updates(updates)) => self.updates = updates.into_iter(),
                Some(Report::Watching(_)) => self.retries = self.retries.max(RetryPolicy::Running),
                Some(Report::Interrupted { .. }) => {}
                Some(Report::Failed(error)) => match self.retries {
                    _ if error.is_retryable() => {}
                    RetryPolicy::Running if error.is_recoverable() => {}
                    RetryPolicy::Unlimited => {
                        tracing::warn!(
                            error = format_args!("{error:#}"),
                            "can't follow a range, and tries again"
                        )
                    }
                    RetryPolicy::Starting | RetryPolicy::Running => {
                        return Poll::Ready(Some(Err(error)));
                    }
                },
            }
        }
    }
}

debug_fields!(Follow<V> { range });
