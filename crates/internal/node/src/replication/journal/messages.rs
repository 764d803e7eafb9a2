//! Calls between members, which are sent as messages through the database.
//!
//! Messages aren't durable, so a caller repeats its request until it has a response. A request may therefore be served
//! twice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use prost::Message as _;
use scopeguard::defer;
use stentor_journal::PeerMessage;
use stentor_proto::EtcdError;
use stentor_proto::peerpb::peer_call::Request;
use stentor_proto::peerpb::peer_reply::Response;
use stentor_proto::peerpb::{PeerCall, PeerReply};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};
use tracing::warn;

use super::Journal;
use super::outage::with_timeout;
use crate::grpc_status::internal;
use crate::node::Node;
use crate::replication::calls;

/// Maximum number of requests that are served at once. As many may wait, and further ones are dropped.
pub(super) const MAX_REQUESTS: usize = 16_384;

/// Size in bytes at which the batch for a member takes no more messages.
const MAX_BATCH_BYTES: usize = 1 << 20;

/// Time after which a request is dropped, since its caller has given up. Hashing the whole store is exempt.
const SERVE_TIMEOUT: Duration = Duration::from_secs(60);

/// The calls of this member that wait for a response.
#[derive(Default)]
pub(super) struct AwaitedReplies {
    next: AtomicU64,
    waiting: Mutex<BTreeMap<u64, oneshot::Sender<Bytes>>>,
}

/// Calls another member. Fails as soon as that member isn't active. Cancel safe.
pub(super) async fn call(journal: &Journal, to: u64, request: Request) -> Result<Response, Status> {
    let mut state = journal.state.subscribe();
    let inactive = async { drop(state.wait_for(|state| !state.is_active(to)).await) };
    let reply = tokio::select! {
        biased;
        () = inactive => return Err(Status::unavailable("this member doesn't keep up with the journal")),
        reply = send_until_replied(journal, to, request) => reply?,
    };

    let reply = PeerReply::decode(reply).map_err(internal)?;
    match reply.response {
        Some(response) => Ok(response),
        // A newer version may give a response that this one doesn't know.
        None if reply.code == 0 => Err(Status::new(Code::Unknown, reply.message)),
        None => Err(Status::new(Code::from(reply.code), reply.message)),
    }
}

/// Sends a request at growing intervals, and returns the encoded reply. Cancel safe.
async fn send_until_replied(
    journal: &Journal,
    to: u64,
    request: Request,
) -> Result<Bytes, EtcdError> {
    let calls = &journal.calls;
    let number = calls.next.fetch_add(1, Ordering::Relaxed);
    let (caller, mut reply) = oneshot::channel();
    calls.waiting.lock().insert(number, caller);
    defer! { calls.waiting.lock().remove(&number); }

    let message = PeerMessage {
        sender: journal.local.id(),
        number,
        is_response: false,
        payload: encode_call(request),
        generation: journal.generation,
    };

    let mut retry_after = journal.local.settings.election_timeout / 2;
    loop {
        if journal.outbox.send((to, message.clone())).await.is_err() {
            return Err(EtcdError::Stopped);
        }
        match timeout(retry_after, &mut reply).await {
            Ok(reply) => return reply.map_err(|_| EtcdError::Stopped),
            Err(_) => retry_after += retry_after / 2,
        }
    }
}

fn encode_call(request: Request) -> Bytes {
    let call = PeerCall {
        request: Some(request),
        ..PeerCall::default()
    };
    call.encode_to_vec().into()
}

/// Sends this member's messages, and handles those that arrive. Never returns.
pub(super) async fn run(
    node: Arc<Node>,
    journal: Arc<Journal>,
    outbox: mpsc::Receiver<(u64, PeerMessage)>,
) {
    let (request_queue, requests) = mpsc::channel(MAX_REQUESTS);
    futures::future::join(
        send_and_receive(&journal, request_queue, outbox),
        serve(&node, &journal, requests),
    )
    .await;
}

async fn send_and_receive(
    journal: &Journal,
    requests: mpsc::Sender<PeerMessage>,
    mut outbox: mpsc::Receiver<(u64, PeerMessage)>,
) {
    let poll_interval = journal.local.settings.heartbeat_interval;
    let mut is_failing = false;

    loop {
        let awaits_replies = !journal.calls.waiting.lock().is_empty();
        let first = tokio::select! {
            biased;
            () = journal.database.new_messages().notified() => None,
            next = outbox.recv() => next,
            // Poll as well, since notifications are late behind a pooler.
            () = sleep(poll_interval), if awaits_replies => None,
        };

        let outgoing = take_batches(first, &mut outbox);
        let transfer = journal
            .database
            .send_and_receive(journal.local.id(), outgoing);

        match with_timeout(journal.call_timeout(), transfer).await {
            Ok(incoming) => {
                is_failing = false;
                for batch in incoming {
                    deliver(batch, journal.generation, &journal.calls, &requests);
                }
            }
            Err(error) => {
                if !std::mem::replace(&mut is_failing, true) {
                    warn!(%error, "can't exchange messages with the other members: retrying");
                }
                sleep(poll_interval).await;
            }
        }
    }
}

/// Encodes `first` and the queued messages as one batch for each receiver, until any batch is full.
fn take_batches(
    mut first: Option<(u64, PeerMessage)>,
    outbox: &mut mpsc::Receiver<(u64, PeerMessage)>,
) -> BTreeMap<u64, Vec<u8>> {
    let mut batches = BTreeMap::<u64, Vec<u8>>::new();
    while let Some((receiver, message)) = first.take().or_else(|| outbox.try_recv().ok()) {
        let batch = batches.entry(receiver).or_default();
        batch.extend(message.encode_length_delimited_to_vec());
        if batch.len() >= MAX_BATCH_BYTES {
            break;
        }
    }
    batches
}

/// Queues the requests of a received batch, and passes its responses to their callers.
///
/// Ignores the messages of members that follow another `generation`. Such a member hasn't noticed an accepted loss yet,
/// so its log indexes and revisions stand for other data than ours.
fn deliver(
    mut batch: Bytes,
    generation: u64,
    calls: &AwaitedReplies,
    requests: &mpsc::Sender<PeerMessage>,
) {
    while let Ok(message) = PeerMessage::decode_length_delimited(&mut batch) {
        if message.generation != generation {
            continue;
        }

        if !message.is_response {
            // If the queue is full, the sender repeats its request.
            let _ = requests.try_send(message);
        } else if let Some(caller) = calls.waiting.lock().remove(&message.number) {
            // The caller may be gone.
            let _ = caller.send(message.payload);
        }
    }
}

/// Serves the requests of other members. A repeated request is ignored while the first is in progress.
async fn serve(node: &Node, journal: &Journal, requests: mpsc::Receiver<PeerMessage>) {
    let in_progress = Mutex::new(BTreeSet::new());
    ReceiverStream::new(requests)
        .for_each_concurrent(MAX_REQUESTS, |request| {
            serve_one(node, journal, &in_progress, request)
        })
        .await;
}

/// Serves a request, and queues its reply. `in_progress` has the sender and number of each request that is being
/// served.
async fn serve_one(
    node: &Node,
    journal: &Journal,
    in_progress: &Mutex<BTreeSet<(u64, u64)>>,
    message: PeerMessage,
) {
    let PeerMessage {
        sender,
        number,
        payload,
        ..
    } = message;
    if !in_progress.lock().insert((sender, number)) {
        return;
    }

    let request = PeerCall::decode(payload).ok().and_then(|call| call.request);
    let response = match request {
        Some(Request::HashKv(_)) => Ok(calls::serve(node, request, None).boxed().await),
        _ => timeout(SERVE_TIMEOUT, calls::serve(node, request, None)).await,
    };
    in_progress.lock().remove(&(sender, number));

    let reply = match response {
        Ok(Ok(reply)) => reply,
        Ok(Err(status)) => PeerReply {
            response: None,
            code: status.code().into(),
            message: status.message().to_owned(),
        },
        // The caller has given up by now.
        Err(_) => return,
    };

    let reply = PeerMessage {
        sender: journal.local.id(),
        number,
        is_response: true,
        payload: reply.encode_to_vec().into(),
        generation: journal.generation,
    };
    // This can't fail, since the receiver of the outbox is in the same task.
    let _ = journal.outbox.send((sender, reply)).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_messages_of_the_same_generation_are_delivered() {
        for (generation, is_delivered) in [(6, false), (7, true), (8, false)] {
            let calls = AwaitedReplies::default();
            let (caller, mut reply) = oneshot::channel();
            calls.waiting.lock().insert(1, caller);
            let (queue, mut requests) = mpsc::channel(1);

            let batch = [false, true].into_iter().flat_map(|is_response| {
                let message = PeerMessage {
                    number: 1,
                    is_response,
                    generation,
                    ..PeerMessage::default()
                };
                message.encode_length_delimited_to_vec()
            });
            deliver(batch.collect(), 7, &calls, &queue);

            assert_eq!(requests.try_recv().is_ok(), is_delivered);
            assert_eq!(reply.try_recv().is_ok(), is_delivered);
        }
    }
}
