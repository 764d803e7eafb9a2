//! Calls of the JSON gateway over HTTP/1.1.

use std::rc::Rc;

use anyhow::{Result, ensure};
use bytes::Bytes;
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Mutex;

use crate::scan::Malformed;

/// A persistent connection, which handles one request at a time.
#[derive(Clone)]
pub struct Gateway {
    requests: Rc<Mutex<SendRequest<Full<Bytes>>>>,
}

impl Gateway {
    /// Uses a connected socket. Must be called within a `LocalSet`.
    ///
    /// # Errors
    /// The connection is broken.
    pub async fn new(socket: impl AsyncRead + AsyncWrite + Unpin + 'static) -> Result<Gateway> {
        let (requests, connection) = handshake(TokioIo::new(socket)).await?;
        // Users of the connection notice its end.
        tokio::task::spawn_local(async move { connection.await.ok() });
        Ok(Gateway { requests: Rc::new(Mutex::new(requests)) })
    }

    /// Sends a request and passes the body of the response to `read`.
    ///
    /// # Errors
    /// The connection broke, or the status is not 200.
    pub async fn exchange(
        &self,
        request: Request<Full<Bytes>>,
        read: impl FnOnce(&[u8]) -> Result<(), Malformed>,
    ) -> Result<()> {
        let mut requests = self.requests.lock().await;
        requests.ready().await?;
        let response = requests.send_request(request).await?;
        let status = response.status();
        let body = response.into_body().collect().await?.to_bytes();
        ensure!(status == StatusCode::OK, "HTTP status {status}: {}", String::from_utf8_lossy(&body));
        Ok(read(&body)?)
    }
}
