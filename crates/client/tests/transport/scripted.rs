//! Simulated server with responses defined by the test, for behaviour that a real member never shows.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use h2::SendStream;
use h2::server::SendResponse;
use http::HeaderMap;
use prost::Message;
use stentor_client::{Client, ClientBuilder};
use stentor_proto::EtcdError;
use tokio::io::DuplexStream;
use tokio::sync::Mutex;

/// Call received by the scripted server.
pub(crate) struct Asked {
    /// Endpoint to which the client has sent the call.
    pub(crate) endpoint: String,
    pub(crate) path: String,
    pub(crate) token: Option<String>,
    body: Bytes,
}

/// Encoded response. For a request on a watch stream, which remains open, any number of messages encoded by [`frames`].
pub(crate) type Response = Result<Vec<u8>, End>;

/// End of a call or watch stream.
#[derive(Clone, Copy, Debug)]
pub(crate) enum End {
    /// gRPC status code and message.
    Status(i32, &'static str),
    /// The stream ends without a status, as with some proxies.
    NoStatus,
    /// HTTP status without a gRPC status, before any other data.
    Http(u16),
    /// The call never ends.
    Never,
}

impl From<EtcdError> for End {
    fn from(error: EtcdError) -> End {
        End::Status(error.code() as i32, error.text())
    }
}

/// Encodes messages for a stream.
pub(crate) fn frames(messages: impl IntoIterator<Item = impl Message>) -> Vec<u8> {
    messages
        .into_iter()
        .flat_map(|message| frame(&message.encode_to_vec()))
        .collect()
}

/// Adds the prefix of a gRPC message: flag and length.
fn frame(message: &[u8]) -> Vec<u8> {
    let mut frame = vec![0];
    frame.put_u32(message.len() as u32);
    frame.extend_from_slice(message);
    frame
}

impl Asked {
    /// Decodes the message of the request.
    pub(crate) fn message<M: Message + Default>(&self) -> M {
        M::decode(&self.body[5..]).unwrap()
    }
}

/// Returns a client of a server that gets the response to each call from `script`.
pub(crate) fn client(script: impl Fn(Asked) -> Response + Send + Sync + 'static) -> ClientBuilder {
    busy_client(Duration::ZERO, script)
}

/// Like [`client`], but the server processes one request after the other, and each one takes this time.
pub(crate) fn busy_client(
    time: Duration,
    script: impl Fn(Asked) -> Response + Send + Sync + 'static,
) -> ClientBuilder {
    let script = Arc::new(script);
    let turn = Arc::new(Mutex::new(time));
    connected(move |pipe| drop(tokio::spawn(serve(pipe, turn.clone(), script.clone()))))
}

/// Like [`client`], but it takes this time to open a connection.
pub(crate) fn distant_client(
    time: Duration,
    script: impl Fn(Asked) -> Response + Send + Sync + 'static,
) -> ClientBuilder {
    let script = Arc::new(script);
    Client::builder(["a:1"]).seed(1).connector(move |_| {
        let (client, server) = tokio::io::duplex(64 << 10);
        tokio::spawn(serve(server, Arc::default(), script.clone()));
        async move {
            tokio::time::sleep(time).await;
            Ok::<_, io::Error>(client)
        }
    })
}

/// Creates a client that passes the server side of each connection to `accept`.
pub(crate) fn connected(accept: impl Fn(DuplexStream) + Send + Sync + 'static) -> ClientBuilder {
    Client::builder(["a:1"]).seed(1).connector(move |_| {
        let (client, server) = tokio::io::duplex(64 << 10);
        accept(server);
        async { Ok::<_, io::Error>(client) }
    })
}

/// Serves a connection. `turn` contains the time per request, and is locked by the current one.
async fn serve(
    pipe: DuplexStream,
    turn: Arc<Mutex<Duration>>,
    script: Arc<dyn Fn(Asked) -> Response + Send + Sync>,
) {
    let mut connection = h2::server::handshake(pipe).await.unwrap();
    while let Some(Ok((request, respond))) = connection.accept().await {
        let script = script.clone();
        let turn = turn.clone();
        let reply = Reply {
            respond,
            begun: None,
        };
        tokio::spawn(async move { serve_call(request, reply, &turn, &*script).await });
    }
}

/// Responds to each message of a watch stream, or to the whole body of another call.
async fn serve_call(
    request: http::Request<h2::RecvStream>,
    mut reply: Reply,
    turn: &Mutex<Duration>,
    script: &(dyn Fn(Asked) -> Response + Send + Sync),
) {
    let (head, mut stream) = request.into_parts();
    let is_watch = head.uri.path().ends_with("/Watch");

    let mut body = BytesMut::new();
    while let Some(Ok(part)) = stream.data().await {
        stream.flow_control().release_capacity(part.len()).unwrap();
        body.extend_from_slice(&part);

        while is_watch && let Some(request) = split_frame(&mut body) {
            match process(asked(&head, request), turn, script).await {
                Ok(messages) => reply.send(messages),
                Err(end) => return reply.end(end),
            }
        }
    }

    if !is_watch {
        match process(asked(&head, body.freeze()), turn, script).await {
            Ok(message) => {
                reply.send(frame(&message));
                reply.end(End::Status(0, ""));
            }
            Err(End::Never) => std::future::pending().await,
            Err(end) => reply.end(end),
        }
    }
}

fn asked(head: &http::request::Parts, body: Bytes) -> Asked {
    let token = head.headers.get("token");
    Asked {
        endpoint: head.uri.authority().unwrap().to_string(),
        path: head.uri.path().to_owned(),
        token: token.map(|token| token.to_str().unwrap().to_owned()),
        body,
    }
}

/// Runs the script for one request at a time. Each takes the time in `turn`.
async fn process(
    asked: Asked,
    turn: &Mutex<Duration>,
    script: &(dyn Fn(Asked) -> Response + Send + Sync),
) -> Response {
    let time = turn.lock().await;
    if !time.is_zero() {
        tokio::time::sleep(*time).await;
    }
    script(asked)
}

/// Body sent to the client.
struct Reply {
    respond: SendResponse<Bytes>,
    begun: Option<SendStream<Bytes>>,
}

impl Reply {
    fn stream(&mut self) -> &mut SendStream<Bytes> {
        let respond = &mut self.respond;
        self.begun.get_or_insert_with(|| {
            let head = http::Response::builder()
                .header("content-type", "application/grpc")
                .body(())
                .unwrap();
            respond.send_response(head, false).unwrap()
        })
    }

    /// Sends data. The client may already be disconnected.
    fn send(&mut self, bytes: Vec<u8>) {
        self.stream().send_data(bytes.into(), false).ok();
    }

    fn end(mut self, how: End) {
        match how {
            End::Status(code, text) => {
                let status = [
                    ("grpc-status", code.to_string()),
                    ("grpc-message", text.to_owned()),
                ];
                let trailers =
                    status.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
                self.stream()
                    .send_trailers(HeaderMap::from_iter(trailers))
                    .ok();
            }
            End::NoStatus => drop(self.stream().send_data(Bytes::new(), true)),
            End::Http(status) => {
                let head = http::Response::builder().status(status).body(()).unwrap();
                self.respond.send_response(head, true).unwrap();
            }
            End::Never => panic!("a watch stream that stays open is a response of no messages"),
        }
    }
}

/// Removes and returns the next complete message of a stream, with its prefix.
fn split_frame(bytes: &mut BytesMut) -> Option<Bytes> {
    let length = u32::from_be_bytes(bytes.get(1..5)?.try_into().unwrap()) as usize;
    (bytes.len() >= 5 + length).then(|| bytes.split_to(5 + length).freeze())
}
