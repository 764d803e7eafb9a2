//! Calls between members, which travel as letters through the database.
//!
//! Mail isn't durable, so a caller repeats its request until it has a reply. Every request may thus be answered twice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use prost::Message as _;
use scopeguard::defer;
use stentor_journal::Letter;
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
use super::error::within;
use crate::answers;
use crate::node::Node;

/// Maximum number of requests that are answered at once. As many may wait, and further ones are dropped.
pub(super) const MAX_REQUESTS: usize = 16_384;

/// Size in bytes at which the mail for a member takes no more letters.
const MAX_MAIL_BYTES: usize = 1 << 20;

/// Time after which no caller waits for an answer any more, except for a hash of the whole store.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

/// The calls of this member that wait for a reply.
#[derive(Default)]
pub(super) struct Calls {
    next: AtomicU64,
    waiting: Mutex<BTreeMap<u64, oneshot::Sender<Bytes>>>,
}

/// Calls another member. Fails as soon as that isn't active. Cancel safe.
pub(super) async fn call(journal: &Journal, to: u64, request: Request) -> Result<Response, Status> {
    let calls = &journal.calls;
    let mut outlook = journal.outlook.subscribe();
    let replied = async {
        let number = calls.next.fetch_add(1, Ordering::Relaxed);
        let (caller, mut reply) = oneshot::channel();
        calls.waiting.lock().insert(number, caller);
        defer! { calls.waiting.lock().remove(&number); }
        let payload = PeerCall { sender: None, request: Some(request) }.encode_to_vec().into();
        let letter = Letter { sender: journal.local.id(), number, is_reply: false, payload };
        let mut patience = journal.local.settings.election_timeout / 2;
        loop {
            journal.outbox.send((to, letter.clone())).await.map_err(|_| EtcdError::Stopped)?;
            match timeout(patience, &mut reply).await {
                Ok(reply) => return reply.map_err(|_| EtcdError::Stopped),
                Err(_) => patience += patience / 2,
            }
        }
    };
    let silent = async { drop(outlook.wait_for(|outlook| !outlook.is_active(to)).await) };
    let reply = tokio::select! {
        biased;
        () = silent => return Err(Status::unavailable("this member doesn't keep up with the journal")),
        reply = replied => reply?,
    };
    let PeerReply { response, code, message } =
        PeerReply::decode(reply).map_err(|e| Status::internal(e.to_string()))?;
    // A newer version may give a response that this one doesn't know.
    response.ok_or_else(|| Status::new(if code == 0 { Code::Unknown } else { Code::from(code) }, message))
}

/// Sends this member's letters, and handles those that arrive. Never returns.
pub(super) async fn run(node: Arc<Node>, journal: Arc<Journal>, outbox: mpsc::Receiver<(u64, Letter)>) {
    let (request_queue, requests) = mpsc::channel(MAX_REQUESTS);
    futures::future::join(carry(&journal, request_queue, outbox), answer(&node, &journal, requests)).await;
}

async fn carry(journal: &Journal, requests: mpsc::Sender<Letter>, mut outbox: mpsc::Receiver<(u64, Letter)>) {
    let heartbeat = journal.local.settings.heartbeat_interval;
    let mut is_failing = false;
    loop {
        let awaits_replies = !journal.calls.waiting.lock().is_empty();
        let mut next = tokio::select! {
            biased;
            () = journal.database.doorbell().notified() => None,
            next = outbox.recv() => next,
            // Behind a pooler, the doorbell rings late.
            () = sleep(heartbeat), if awaits_replies => None,
        };
        let mut outgoing = BTreeMap::<u64, Vec<u8>>::new();
        while outgoing.values().all(|mail| mail.len() < MAX_MAIL_BYTES)
            && let Some((receiver, letter)) = next.take().or_else(|| outbox.try_recv().ok())
        {
            outgoing.entry(receiver).or_default().extend(letter.encode_length_delimited_to_vec());
        }
        let swap = journal.database.swap_mail(journal.local.id(), outgoing);
        match within(journal.call_time(), swap).await {
            Ok(incoming) => {
                is_failing = false;
                incoming.into_iter().for_each(|mail| deliver(mail, &journal.calls, &requests));
            }
            Err(error) => {
                if !std::mem::replace(&mut is_failing, true) {
                    warn!(%error, "can't exchange letters with the other members: retrying");
                }
                sleep(heartbeat).await;
            }
        }
    }
}

fn deliver(mut mail: Bytes, calls: &Calls, requests: &mpsc::Sender<Letter>) {
    while let Ok(letter) = Letter::decode_length_delimited(&mut mail) {
        if !letter.is_reply {
            // If the queue is full, the sender repeats its request.
            let _ = requests.try_send(letter);
        } else if let Some(caller) = calls.waiting.lock().remove(&letter.number) {
            // The caller may be gone.
            let _ = caller.send(letter.payload);
        }
    }
}

/// Answers the requests of other members.
async fn answer(node: &Node, journal: &Journal, requests: mpsc::Receiver<Letter>) {
    let under_way = &Mutex::new(BTreeSet::new());
    let answer = |Letter { sender, number, payload, .. }| async move {
        if !under_way.lock().insert((sender, number)) {
            return;
        }
        let response = match PeerCall::decode(payload).ok().and_then(|call| call.request) {
            request @ Some(Request::HashKv(_)) => Ok(answers::answer(node, request).boxed().await),
            request => timeout(ANSWER_TIMEOUT, answers::answer(node, request)).await,
        };
        under_way.lock().remove(&(sender, number));
        let reply = match response {
            Ok(Ok(reply)) => reply,
            Ok(Err(status)) => {
                PeerReply { response: None, code: status.code().into(), message: status.message().to_owned() }
            }
            Err(_) => return,
        };
        let reply =
            Letter { sender: journal.local.id(), number, is_reply: true, payload: reply.encode_to_vec().into() };
        // The receiver is in the same task.
        let _ = journal.outbox.send((sender, reply)).await;
    };
    ReceiverStream::new(requests).for_each_concurrent(MAX_REQUESTS, answer).await;
}
