//! Reads and sends responses of any size. A response never waits for memory: it keeps as much as fits, and reads
//! the rest again when its client is ready for it. See docs/design/memory.md.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_stream::try_stream;
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};
use parking_lot::Mutex;
use stentor_mvcc::Error;
use stentor_mvcc::internal::Encoder;
use stentor_node::{
    Holdings, MEDIUM_BYTES, Reads, SMALL_BYTES, Share, Shortage, SlowReader, store_status,
};
use stentor_proto::EtcdError;
use stentor_proto::grpc::framing::{PREFIX_BYTES, Prefix};
use stentor_state::Store;
use stentor_transport::{MemoryAccount, STALL_TIME, WorkAccount};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

/// Size of the slices in which a large response is sent. Each is created when the client has taken the previous one.
const SLICE_BYTES: usize = 32 << 10;

/// Size up to which a response is kept whatever memory is left: the state of its call takes as much.
const TINY_BYTES: usize = 4 << 10;

/// Time between two checks of a large response.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The bytes of messages, each with its prefix.
pub(crate) type Slices = BoxStream<'static, Result<Bytes, Status>>;

/// Reads the responses for one client.
#[derive(Clone)]
pub(crate) struct Responder {
    pub(crate) store: Arc<Store>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) account: MemoryAccount,
}

/// Returns `None` if a read on the async thread has turned out to be long.
pub(crate) fn unless_too_long<T>(read: Result<T, Error>) -> Result<Option<T>, Status> {
    match read {
        Err(Error::Refused(EtcdError::Canceled)) => Ok(None),
        read => read.map(Some).map_err(store_status),
    }
}

/// Returns the prefix of a message, which stores its length in 32 bits.
fn prefix(length: u64) -> Result<[u8; PREFIX_BYTES], Status> {
    let too_large = || {
        format!(
            "grpc: the response exceeds the maximum message size ({} bytes)",
            u32::MAX
        )
    };
    u32::try_from(length)
        .map(Prefix::encode)
        .map_err(|_| Status::resource_exhausted(too_large()))
}

impl Responder {
    /// Measures a response, and returns the stream that sends it.
    pub(crate) async fn respond(self, mut encoder: Encoder) -> Result<Slices, Status> {
        let mut estimate = 0;
        let try_small = || {
            estimate = encoder.estimate();
            if estimate <= SMALL_BYTES {
                encoder.measure(SMALL_BYTES as usize)
            } else {
                Ok(())
            }
        };
        unless_too_long(self.reads.inline(try_small).await)?;
        let length = encoder.remaining();
        if encoder.is_measured()
            && (length <= TINY_BYTES as u64 || length <= SMALL_BYTES && !self.account.must_wait())
        {
            // Send a small response as one frame, since the transport charges only the frames that it has been given.
            let mut whole = Vec::with_capacity(PREFIX_BYTES + length as usize);
            whole.extend(prefix(length)?);
            encoder.take(usize::MAX, &mut whole);
            return Ok(stream::iter([Ok(whole.into())]).boxed());
        }
        let held = Held::new(encoder, &self.reads);
        // Boxed, so that it doesn't enlarge the future of every call.
        Box::pin(self.respond_with(held, estimate)).await
    }

    /// Like [`Responder::respond`], but never reads on the async thread.
    pub(crate) async fn respond_with(self, held: Held, estimate: u64) -> Result<Slices, Status> {
        let large = Large::new(held, self);
        loop {
            let (is_measured, length) =
                large.with(|held| (held.encoder.is_measured(), held.encoder.remaining()))?;
            let prefix = prefix(length)?;
            if is_measured {
                return Ok(large.send(prefix));
            }
            let cost = estimate.max(length).max(SMALL_BYTES);
            let step_bytes = if cost < MEDIUM_BYTES {
                MEDIUM_BYTES as usize
            } else {
                usize::MAX
            };
            large
                .read(cost, move |held| held.measure(step_bytes))
                .await?;
        }
    }
}

/// A response, and the memory that it holds.
pub(crate) struct Held {
    encoder: Encoder,
    share: Share,
    /// True while it waits for a thread, which isn't the client's fault.
    is_queued: bool,
}

impl Held {
    pub(crate) fn new(encoder: Encoder, reads: &Reads) -> Held {
        let mut held = Held {
            encoder,
            share: reads.admission().share(),
            is_queued: false,
        };
        held.shrink_to(held.limit());
        held
    }

    /// Returns the size up to which the response may stay in memory as a whole, and is therefore read only once.
    fn limit(&self) -> usize {
        self.share
            .whole_bytes()
            .max(self.share.piece_bytes())
            .max(TINY_BYTES)
    }

    fn shrink_to(&mut self, bytes: usize) {
        self.encoder.shrink_to(bytes);
        self.encoder.shrink_order_to(self.share.order_bytes());
        self.share.set(self.encoder.memory_bytes());
    }

    fn measure(&mut self, step_bytes: usize) -> Result<(), Error> {
        let limit = self.limit();
        let room = limit
            .saturating_sub(self.encoder.memory_bytes())
            .clamp(SMALL_BYTES as usize, step_bytes);
        self.share.set(self.encoder.memory_bytes() + room);
        self.encoder.measure(room)?;
        self.shrink_to(limit);
        Ok(())
    }

    /// Returns the number of bytes to read in one step of the second pass.
    fn piece_bytes(&self) -> usize {
        self.share
            .piece_bytes()
            .max(SLICE_BYTES)
            .min(2 * self.encoder.remaining() as usize)
    }

    fn read_ahead(&mut self) -> Result<(), Error> {
        let room = self.piece_bytes();
        self.share.set(room);
        self.encoder.read_ahead(room)?;
        self.encoder.shrink_order_to(self.share.order_bytes());
        Ok(())
    }

    /// Returns the next slice, which is empty if its pairs have to be read first. Returns `None` at the end.
    fn next_slice(&mut self) -> Option<Vec<u8>> {
        // The slice is a copy: a reference that waits to be sent would keep more than itself in memory.
        let length = SLICE_BYTES.min(self.encoder.remaining() as usize);
        let mut slice = Vec::with_capacity(length);
        self.encoder.take(length, &mut slice);
        slice.shrink_to_fit();
        self.share.set(self.encoder.memory_bytes());
        (length > 0).then_some(slice)
    }
}

/// A response that takes several steps.
struct Large {
    /// The watchdog replaces it by an error, since the stream isn't polled while its client stalls. The store takes its
    /// locks within this one.
    held: Arc<Mutex<Result<Held, Shortage>>>,
    responder: Responder,
    /// Counts the bytes of all large responses on the connection. On a slow link, one may wait long for the others.
    progress: Arc<AtomicUsize>,
    _watchdog: AbortOnDropHandle<()>,
}

impl Large {
    fn new(held: Held, responder: Responder) -> Large {
        let held = Arc::new(Mutex::new(Ok(held)));
        let progress = WorkAccount::progress();
        let watchdog = tokio::spawn(watchdog(
            Arc::downgrade(&held),
            responder.store.clone(),
            progress.clone(),
            responder
                .reads
                .slow_readers()
                .register(WorkAccount::client()),
        ));
        Large {
            held,
            responder,
            progress,
            _watchdog: AbortOnDropHandle::new(watchdog),
        }
    }

    fn with<T>(&self, call: impl FnOnce(&mut Held) -> T) -> Result<T, Status> {
        self.held
            .lock()
            .as_mut()
            .map(call)
            .map_err(|shortage| Status::from(*shortage))
    }

    /// Runs a step on a thread, in its turn.
    async fn read(
        &self,
        cost: u64,
        step: impl FnOnce(&mut Held) -> Result<(), Error> + Send + 'static,
    ) -> Result<(), Status> {
        self.with(|held| held.is_queued = true)?;
        let held = self.held.clone();
        let store = self.responder.store.clone();
        let read = move || {
            let Ok(held) = &mut *held.lock() else {
                return Ok(());
            };
            held.is_queued = false;
            step(held)?;
            // The watchdog may never find a busy response unlocked.
            held.encoder.follow(&store.view());
            Ok(())
        };
        self.responder
            .reads
            .admission()
            .run(cost, read)
            .await?
            .map_err(store_status)
    }

    fn send(self, prefix: [u8; PREFIX_BYTES]) -> Slices {
        Box::pin(try_stream! {
            yield Bytes::copy_from_slice(&prefix);
            while let Some(slice) = self.with(Held::next_slice)? {
                if slice.is_empty() {
                    // This read may exceed the budget by a slice. The turn limits that to one slice per connection.
                    let _turn = self.responder.account.turn().await;
                    let cost = self.with(|held| held.encoder.estimate().max(held.piece_bytes() as u64))?;
                    self.read(cost, Held::read_ahead).await?;
                } else {
                    self.progress.fetch_add(slice.len(), Relaxed);
                    yield slice.into();
                }
            }
        })
    }
}

/// Keeps a response from holding an old state of the store, reports what it still holds, and drops it if it is evicted.
async fn watchdog(
    held: Weak<Mutex<Result<Held, Shortage>>>,
    store: Arc<Store>,
    progress: Arc<AtomicUsize>,
    reader: SlowReader,
) {
    // Counts checks instead of time, so that a pause of the server doesn't count as a stall of its clients.
    let mut still = Duration::ZERO;
    let shortage = loop {
        let before = progress.load(Relaxed);
        if let Ok(shortage) = timeout(CHECK_INTERVAL, reader.evicted()).await {
            break shortage;
        }

        let Some(held) = held.upgrade() else { return };
        let Some(mut state) = held.try_lock() else {
            progress.fetch_add(1, Relaxed);
            continue;
        };
        let Ok(response) = &mut *state else { return };

        progress.fetch_add(usize::from(response.is_queued), Relaxed);
        still = if progress.load(Relaxed) == before {
            still + CHECK_INTERVAL
        } else {
            Duration::ZERO
        };
        reader.report(Holdings {
            footprint: response.encoder.follow(&store.view()),
            share_bytes: response.encoder.memory_bytes(),
            is_stalled: still >= STALL_TIME,
        });
    };

    // A thread may hold the lock while it waits for the disk.
    while let Some(held) = held.upgrade() {
        if let Some(mut state) = held.try_lock() {
            *state = Err(shortage);
            return;
        }
        drop(held);
        sleep(CHECK_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_above_the_message_limit_are_refused() {
        assert_eq!(prefix(u32::MAX.into()).unwrap(), [0, 255, 255, 255, 255]);
        assert_eq!(
            prefix(1 << 32).unwrap_err().code(),
            tonic::Code::ResourceExhausted
        );
    }
}
