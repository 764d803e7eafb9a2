//! Calls between members, which travel as letters in the rows of the journal.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use prost::Message as _;
use stentor_journal::Letter;
use stentor_proto::EtcdError;
use stentor_proto::peerpb::peer_call::Request;
use stentor_proto::peerpb::peer_reply::Response;
use stentor_proto::peerpb::{PeerCall, PeerReply};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use super::{Command, Journal};
use crate::answers;
use crate::node::Node;

/// Maximum number of requests that are answered at once. As many may wait, and further ones are dropped.
pub(super) const MAX_REQUESTS: usize = 16_384;

/// Time after which no caller waits for an answer any more, except for a hash of the whole store.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

/// The calls of this member that wait for a reply.
#[derive(Default)]
pub(super) struct Calls {
    next: AtomicU64,
    waiting: Mutex<BTreeMap<u64, oneshot::Sender<Bytes>>>,
}

impl Calls {
    pub(super) fn replied(&self, letter: Letter) {
        if let Some(caller) = self.waiting.lock().remove(&letter.number) {
            // The caller may be gone.
            let _ = caller.send(letter.payload);
        }
    }
}

/// Ends the wait for a reply when it is dropped.
struct Waiting<'a>(&'a Calls, u64);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.waiting.lock().remove(&self.1);
    }
}

/// Calls another member. Fails as soon as that isn't active. Cancel safe.
pub(super) async fn call(journal: &Journal, to: u64, request: Request) -> Result<Response, Status> {
    let (calls, mut outlook) = (&journal.calls, journal.outlook.subscribe());
    let replied = async {
        let (number, (caller, reply)) = (calls.next.fetch_add(1, Ordering::Relaxed), oneshot::channel());
        calls.waiting.lock().insert(number, caller);
        let _waiting = Waiting(calls, number);
        let payload = PeerCall { request: Some(request) }.encode_to_vec().into();
        journal.send(Command::Post(Letter { member: to, number, is_reply: false, payload })).await?;
        reply.await.map_err(|_| EtcdError::Stopped)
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

/// Answers the requests of other members.
pub(super) async fn answer(node: Arc<Node>, journal: Arc<Journal>, requests: mpsc::Receiver<Letter>) {
    let (node, journal) = (&*node, &*journal);
    let answer = |letter: Letter| async move {
        let response = match PeerCall::decode(letter.payload).ok().and_then(|call| call.request) {
            Some(request @ Request::HashKv(_)) => Ok(answers::answer(node, request).boxed().await),
            Some(request) => timeout(ANSWER_TIMEOUT, answers::answer(node, request)).await,
            None => Ok(Err(Status::unimplemented("stentor: this member doesn't know the request"))),
        };
        let reply = match response {
            Ok(Ok(response)) => PeerReply { response: Some(response), ..PeerReply::default() },
            Ok(Err(status)) => {
                PeerReply { response: None, code: status.code().into(), message: status.message().to_owned() }
            }
            Err(_) => return,
        };
        let (member, number, payload) = (letter.member, letter.number, reply.encode_to_vec().into());
        // The driver may have ended.
        let _ = journal.send(Command::Post(Letter { member, number, is_reply: true, payload })).await;
    };
    ReceiverStream::new(requests).for_each_concurrent(MAX_REQUESTS, answer).await;
}
