//! An HTTP/2 connection whose gRPC calls can be left unfinished.

use std::future::poll_fn;
use std::net::SocketAddr;

use anyhow::{Context, Result};
use bytes::{BufMut as _, Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use http::{Method, Request};
use prost::Message;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// An HTTP/2 connection, which is closed when this is dropped.
pub(super) struct Connection {
    requests: SendRequest<Bytes>,
    _task: JoinSet<()>,
}

impl Connection {
    pub(super) async fn open(address: SocketAddr) -> Result<Connection> {
        let socket = TcpStream::connect(address).await?;
        let (requests, connection) = h2::client::handshake(socket).await?;
        let mut task = JoinSet::new();
        task.spawn(async {
            // The calls report connection errors.
            let _ = connection.await;
        });
        Ok(Connection { requests, _task: task })
    }

    /// Starts a call as soon as the server permits another stream.
    pub(super) async fn call(&mut self, path: &str) -> Result<(ResponseFuture, SendStream<Bytes>)> {
        let request = Request::builder()
            .method(Method::POST)
            .uri(format!("http://localhost{path}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())?;
        let requests = self.requests.clone().ready().await?;
        self.requests = requests;
        Ok(self.requests.send_request(request, false)?)
    }

    /// Sends a complete request and returns the response unread, so that the server has to keep it in memory.
    pub(super) async fn call_unread(&mut self, path: &str, message: &impl Message) -> Result<RecvStream> {
        let (response, mut body) = self.call(path).await?;
        let mut frame = BytesMut::new();
        frame.put_slice(&frame_header(message.encoded_len()));
        message.encode(&mut frame)?;
        body.send_data(frame.freeze(), true)?;
        Ok(response.await?.into_body())
    }
}

/// Returns the gRPC prefix of a message with this size in bytes.
pub(super) fn frame_header(size: usize) -> [u8; 5] {
    let [a, b, c, d] = (size as u32).to_be_bytes();
    [0, a, b, c, d]
}

/// Sends data as the server's flow-control window permits.
pub(super) async fn send(body: &mut SendStream<Bytes>, mut data: Bytes) -> Result<()> {
    while !data.is_empty() {
        body.reserve_capacity(data.len());
        let capacity = poll_fn(|context| body.poll_capacity(context)).await.context("the call has ended")??;
        body.send_data(data.split_to(capacity.min(data.len())), false)?;
    }
    Ok(())
}
