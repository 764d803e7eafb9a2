//! HTTP/1.1 over a pipe, which shows each chunk of a response.

use std::collections::BTreeMap;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::time::timeout;

use crate::harness::{TIMEOUT, TestMember};

/// A response with a body that may still arrive. Dropping it closes the connection.
pub(super) struct Response {
    pub(super) status: u16,
    /// Headers with lowercase names.
    pub(super) headers: BTreeMap<String, String>,
    pipe: DuplexStream,
    received: Vec<u8>,
}

impl Response {
    /// Sends a request and waits for the headers of its response.
    pub(super) async fn to(
        server: &TestMember,
        request: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> Response {
        Response::through(server.pipe(), request, headers, body).await
    }

    /// Like [`Response::to`], on a new connection to any server.
    pub(super) async fn through(
        mut pipe: DuplexStream,
        request: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> Response {
        let has_host = headers.iter().any(|(name, _)| *name == "Host");
        let mut headers: String = headers
            .iter()
            .map(|(name, value)| format!("{name}: {value}\r\n"))
            .collect();
        if !has_host {
            headers.push_str("Host: x\r\n");
        }

        let length = body.len();
        let text = format!("{request} HTTP/1.1\r\n{headers}Content-Length: {length}\r\n\r\n{body}");
        // The server refuses a large body before it has received all of it.
        let _ = pipe.write_all(text.as_bytes()).await;

        let mut response = Response {
            status: 0,
            headers: BTreeMap::new(),
            pipe,
            received: Vec::new(),
        };
        let head = response.until(b"\r\n\r\n").await;

        let mut lines = head.split("\r\n");
        let status_line = lines.next().unwrap();
        response.status = status_line.split(' ').nth(1).unwrap().parse().unwrap();
        let headers = lines.filter_map(|line| line.split_once(": "));
        response.headers = headers
            .map(|(name, value)| (name.to_ascii_lowercase(), value.to_owned()))
            .collect();
        response
    }

    async fn more(&mut self) {
        let read = timeout(TIMEOUT, self.pipe.read_buf(&mut self.received))
            .await
            .expect("no response");
        assert_ne!(read.unwrap(), 0, "the connection was closed");
    }

    /// Takes everything before `end`, and `end`.
    async fn until(&mut self, end: &[u8]) -> String {
        loop {
            if let Some(at) = self
                .received
                .windows(end.len())
                .position(|bytes| bytes == end)
            {
                let taken: Vec<u8> = self.received.drain(..at + end.len()).collect();
                return String::from_utf8(taken[..at].to_vec()).unwrap();
            }
            self.more().await;
        }
    }

    async fn exactly(&mut self, length: usize) -> String {
        while self.received.len() < length {
            self.more().await;
        }
        String::from_utf8(self.received.drain(..length).collect()).unwrap()
    }

    /// Waits for the next chunk, which is empty at the end.
    pub(super) async fn chunk(&mut self) -> String {
        assert_eq!(
            self.headers.get("transfer-encoding").map(String::as_str),
            Some("chunked")
        );
        let length = usize::from_str_radix(&self.until(b"\r\n").await, 16).unwrap();
        let chunk = self.exactly(length + 2).await;
        chunk[..length].to_owned()
    }

    /// Waits for the whole body.
    pub(super) async fn body(&mut self) -> String {
        if let Some(length) = self.headers.get("content-length") {
            let length = length.parse().unwrap();
            return self.exactly(length).await;
        }
        let mut body = String::new();
        loop {
            match self.chunk().await {
                end if end.is_empty() => return body,
                chunk => body.push_str(&chunk),
            }
        }
    }
}

/// Posts JSON, and returns the status and the body of the response.
pub(super) async fn post(server: &TestMember, path: &str, body: &str) -> (u16, String) {
    let mut response = Response::to(server, &format!("POST {path}"), &[], body).await;
    (response.status, response.body().await)
}
