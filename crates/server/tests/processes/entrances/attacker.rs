//! Sends the calls of an attack, and notes what the server does with them.

use std::collections::{BTreeMap, BTreeSet};
use std::future::{pending, poll_fn};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use futures::future::{OptionFuture, join, join_all};
use h2::SendStream;
use h2::client::{ResponseFuture, SendRequest};
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;

use super::list::{Entrance, Port, Protocol};

/// The attacker uses the address of the well-behaved client, and another one.
const ADDRESSES: [Ipv4Addr; 2] = [Ipv4Addr::LOCALHOST, Ipv4Addr::new(127, 0, 0, 2)];
/// A client can send at most this many bytes on a stream before the server reads any of them.
const STREAM_WINDOW: usize = 1 << 20;
const RETRY_TIME: Duration = Duration::from_millis(200);

/// A request to an entrance, and how it is sent.
#[derive(Clone)]
pub(super) struct Call {
    pub(super) entrance: Entrance,
    pub(super) query: String,
    pub(super) headers: BTreeMap<&'static str, String>,
    /// False if the header `authorization` is meant to be refused.
    pub(super) has_valid_token: bool,
    /// The body in gRPC, and everything that is sent in HTTP/1.1.
    pub(super) pieces: Vec<Bytes>,
    /// Time after each piece.
    pub(super) pause: Option<Duration>,
    /// Whether a gRPC request ends after the pieces.
    pub(super) is_complete: bool,
    /// Whether more than the beginning of the answer is read.
    pub(super) reads: bool,
    /// Number of times that the call is made at once.
    pub(super) copies: usize,
    pub(super) proof: Proof,
}

impl Call {
    pub(super) fn new(entrance: Entrance) -> Call {
        Call {
            entrance,
            query: String::new(),
            headers: BTreeMap::from([("host", "localhost".to_owned())]),
            has_valid_token: true,
            pieces: Vec::new(),
            pause: None,
            is_complete: false,
            reads: true,
            copies: 1,
            proof: Proof::Noticed,
        }
    }

    pub(super) fn with_header(&self, name: &'static str, value: &str) -> Call {
        let mut call = self.clone();
        call.headers.insert(name, value.to_owned());
        call
    }

    /// Returns the request line and the headers in HTTP/1.1, followed by `rest`.
    pub(super) fn head(&self, rest: &str) -> Bytes {
        let verb = if self.entrance.protocol == Protocol::Json { "POST" } else { "GET" };
        let headers: String = self.headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        format!("{verb} {}{} HTTP/1.1\r\n{headers}{rest}", self.entrance.path, self.query).into()
    }
}

/// What shows that a call has arrived. It must hold for one of the copies.
#[derive(Clone, Copy, Debug)]
pub(super) enum Proof {
    Connected,
    /// The first piece was sent.
    Sent,
    /// The server has read from the body, or has answered.
    Noticed,
    /// The server has served the call, or lacked the resources for it.
    Valid,
    Served,
}

/// What has happened to a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Event {
    Connected,
    Sent,
    BodyRead,
    Served,
    /// The server has told the client to try again.
    Shortage,
    Unauthenticated,
    /// Any other status of gRPC or HTTP.
    Refused(u16),
    /// The connection or the stream has broken.
    Broken,
}

impl Event {
    /// The codes of gRPC and of HTTP don't overlap.
    fn of_status(code: &str) -> Event {
        match code.parse().unwrap() {
            100 => Event::BodyRead,
            0 | 101 | 200 => Event::Served,
            4 | 8 | 14 | 408 | 429 | 503 | 504 => Event::Shortage,
            16 | 401 => Event::Unauthenticated,
            code => Event::Refused(code),
        }
    }
}

/// All copies of a call to one server.
pub(super) struct Attacker {
    pub(super) call: Call,
    pub(super) events: Mutex<BTreeSet<Event>>,
    /// Bytes sent and received.
    pub(super) bytes: AtomicUsize,
}

impl Attacker {
    /// Starts the copies of a call. They repeat it until it has arrived.
    pub(super) fn start(call: Call, port: u16, tasks: &mut JoinSet<()>) -> Arc<Attacker> {
        // gRPC has several copies on each connection.
        let most = if call.entrance.protocol == Protocol::Grpc { ADDRESSES.len() } else { usize::MAX };
        let connections = call.copies.min(most);
        let streams = call.copies / connections;
        // The few connections of the metrics port are safe only from other addresses.
        let addresses = if call.entrance.port == Port::Metrics { &ADDRESSES[1..] } else { &ADDRESSES[..] };
        let attacker = Arc::new(Attacker { call, events: Mutex::default(), bytes: AtomicUsize::new(0) });
        for _ in 0..connections {
            let attacker = attacker.clone();
            let address = addresses[tasks.len() % addresses.len()];
            tasks.spawn(async move {
                loop {
                    if attacker.connect(address, port, streams).await.is_err() {
                        attacker.note(Event::Broken);
                    }
                    if attacker.has_arrived() {
                        break;
                    }
                    tokio::time::sleep(RETRY_TIME).await;
                }
            });
        }
        attacker
    }

    pub(super) fn has_arrived(&self) -> bool {
        let is_root = self.call.has_valid_token && self.call.headers.contains_key("authorization");
        self.events.lock().iter().any(|event| match (self.call.proof, event) {
            (Proof::Connected, _) => *event == Event::Connected,
            (Proof::Sent, _) => *event == Event::Sent,
            (_, Event::Served) | (Proof::Valid | Proof::Noticed, Event::Shortage) => true,
            (Proof::Noticed, Event::BodyRead | Event::Refused(_)) => true,
            (Proof::Noticed, Event::Unauthenticated) => !is_root,
            _ => false,
        })
    }

    fn note(&self, event: Event) {
        self.events.lock().insert(event);
    }

    async fn connect(&self, from: Ipv4Addr, port: u16, streams: usize) -> Result<()> {
        let socket = TcpSocket::new_v4()?;
        socket.bind((from, 0).into())?;
        if !self.call.reads {
            socket.set_recv_buffer_size(16 << 10)?;
        }
        let socket = socket.connect((Ipv4Addr::LOCALHOST, port).into()).await?;
        socket.set_nodelay(true)?;
        self.note(Event::Connected);
        match self.call.entrance.protocol {
            Protocol::Grpc => self.http2(socket, streams).await,
            _ => self.http1(socket).await,
        }
    }

    async fn http1(&self, mut socket: TcpStream) -> Result<()> {
        let (reader, mut writer) = socket.split();
        let send = async {
            for piece in &self.call.pieces {
                writer.write_all(piece).await?;
                self.note(Event::Sent);
                self.bytes.fetch_add(piece.len(), Relaxed);
                OptionFuture::from(self.call.pause.map(tokio::time::sleep)).await;
            }
            anyhow::Ok(())
        };
        let receive = async {
            let mut reader = BufReader::with_capacity(64 << 10, reader);
            loop {
                let mut line = String::new();
                anyhow::ensure!(reader.read_line(&mut line).await? > 0, "closed without an answer");
                let Some(status) = line.strip_prefix("HTTP/1.1 ") else { continue };
                self.note(Event::of_status(&status[..3]));
                if !status.starts_with("100") {
                    break;
                }
            }
            anyhow::ensure!(self.has_arrived(), "refused, so the call must be made again");
            self.stall_unless_reading().await;
            loop {
                let length = reader.fill_buf().await?.len();
                if length == 0 {
                    return anyhow::Ok(());
                }
                reader.consume(length);
                self.bytes.fetch_add(length, Relaxed);
            }
        };
        let (sent, received) = join(send, receive).await;
        sent.and(received)
    }

    async fn http2(&self, socket: TcpStream, streams: usize) -> Result<()> {
        let mut builder = h2::client::Builder::new();
        builder.initial_connection_window_size(1 << 20).initial_window_size(if self.call.reads { 1 << 20 } else { 1 });
        let (sender, connection) = builder.handshake(socket).await?;
        let calls = join_all((0..streams).map(|_| self.stream(sender.clone())));
        let connection = async {
            // The calls still receive what has arrived before the end.
            drop(connection.await);
            pending().await
        };
        tokio::select! {
            results = calls => results.into_iter().collect(),
            never = connection => never,
        }
    }

    async fn stream(&self, sender: SendRequest<Bytes>) -> Result<()> {
        let mut head = http::Request::post(format!("http://localhost{}", self.call.entrance.path));
        for (name, value) in self.call.headers.iter().filter(|(name, _)| **name != "host") {
            head = head.header(*name, value);
        }
        let head = head.header("content-type", "application/grpc").body(())?;
        let (response, mut body) = sender.ready().await?.send_request(head, false)?;
        // Sending fails whenever the server answers early.
        join(self.send(&mut body), self.receive(response)).await.1
    }

    async fn send(&self, body: &mut SendStream<Bytes>) -> Result<()> {
        let mut sent = 0;
        let all = self.call.pieces.iter().map(Bytes::len).sum::<usize>();
        for mut rest in self.call.pieces.iter().cloned() {
            while !rest.is_empty() {
                body.reserve_capacity(rest.len());
                while body.capacity() == 0 {
                    poll_fn(|cx| body.poll_capacity(cx)).await.context("the stream has ended")??;
                }
                let length = body.capacity().min(rest.len());
                sent += length;
                body.send_data(rest.split_to(length), self.call.is_complete && sent == all)?;
                self.bytes.fetch_add(length, Relaxed);
                if sent > STREAM_WINDOW {
                    self.note(Event::BodyRead);
                }
            }
            self.note(Event::Sent);
            OptionFuture::from(self.call.pause.map(tokio::time::sleep)).await;
        }
        Ok(())
    }

    async fn receive(&self, response: ResponseFuture) -> Result<()> {
        let (head, mut body) = response.await?.into_parts();
        while let Some(data) = body.data().await {
            let length = data?.len();
            self.note(Event::Served);
            self.stall_unless_reading().await;
            self.bytes.fetch_add(length, Relaxed);
            body.flow_control().release_capacity(length)?;
        }
        let last = if head.headers.contains_key("grpc-status") { Some(head.headers) } else { body.trailers().await? };
        let status = last.as_ref().and_then(|last| last.get("grpc-status")).context("no status")?;
        self.note(Event::of_status(status.to_str()?));
        Ok(())
    }

    async fn stall_unless_reading(&self) {
        if !self.call.reads {
            pending::<()>().await;
        }
    }
}
