//! Makes a request in HTTP/1.1 as a hand-written client does, and records the form of the response.

use anyhow::{Context as _, Result, ensure};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use super::Transcript;

/// Bits in the head of a WebSocket's frame.
const FIN: u8 = 0x80;
const TEXT: u8 = 0x01;
const MASKED: u8 = 0x80;

/// Returns the text of a request. `head` is the request line, and may be followed by headers.
pub(super) fn request(head: &str, body: &str) -> String {
    let length = body.len();
    format!("{head}\r\nHost: 127.0.0.1\r\nContent-Length: {length}\r\n\r\n{body}")
}

/// Returns the text of a request to the JSON gateway.
pub(super) fn post(path: &str, json: &str) -> String {
    request(&format!("POST {path} HTTP/1.1"), json)
}

/// A request on a connection of its own.
pub(super) struct Exchange {
    socket: BufReader<TcpStream>,
    /// `None` if the response has no `Content-Length`.
    length: Option<usize>,
    transcript: Transcript,
}

impl Exchange {
    /// Sends a request, and waits for the head of the response.
    pub(super) async fn open(address: &str, request: &str) -> Result<Exchange> {
        let mut exchange = Exchange {
            socket: BufReader::new(TcpStream::connect(address).await?),
            length: None,
            transcript: Transcript::default(),
        };
        exchange.socket.write_all(request.as_bytes()).await?;
        exchange.read_head().await?;
        Ok(exchange)
    }

    async fn read_head(&mut self) -> Result<()> {
        let status = self.line().await.context("no response")?;
        self.transcript.push(status);

        let mut headers = Vec::new();
        loop {
            let line = self.line().await.context("the head is incomplete")?;
            let Some((name, value)) = line.split_once(": ") else {
                ensure!(line.is_empty(), "{line:?} is no header");
                break;
            };

            let is_length = name.eq_ignore_ascii_case("content-length");
            if is_length {
                self.length = Some(value.parse()?);
            }
            let has_own_value = is_length || name.eq_ignore_ascii_case("date");
            headers.push(if has_own_value { name.to_owned() } else { line });
        }

        // In etcd, the order depends on the handler.
        headers.sort();
        for header in headers {
            self.transcript.push(header);
        }
        Ok(())
    }

    /// Returns the next line without its end, or `None` if the connection has ended.
    async fn line(&mut self) -> Option<String> {
        let mut line = String::new();
        self.socket.read_line(&mut line).await.ok()?;
        line.strip_suffix("\r\n").map(str::to_owned)
    }

    /// Reads chunks until this many further lines are complete.
    pub(super) async fn await_lines(&mut self, mut count: usize) -> Result<()> {
        while count > 0 {
            let lines = self.read_chunk().await?.context("a line is missing")?;
            count = count.saturating_sub(lines);
        }
        Ok(())
    }

    /// Reads the rest of the body.
    pub(super) async fn await_end(&mut self) -> Result<()> {
        let Some(length) = self.length else {
            while self.read_chunk().await?.is_some() {}
            return Ok(());
        };

        let mut body = vec![0; length];
        self.socket.read_exact(&mut body).await?;
        self.transcript.push(format!("body: {}", describe(&body)));
        Ok(())
    }

    /// Reads a chunk, and returns the number of its line ends. Returns `None` at the end of the body or the connection.
    async fn read_chunk(&mut self) -> Result<Option<usize>> {
        let Some(size) = self.line().await else {
            return Ok(None);
        };
        let size = usize::from_str_radix(&size, 16)?;
        let mut chunk = vec![0; size];
        self.socket.read_exact(&mut chunk).await?;
        let end = self.line().await;
        ensure!(end.as_deref() == Some(""), "{end:?} follows a chunk");

        let name = if chunk.starts_with(br#"{"error":"#) {
            "error chunk"
        } else {
            "chunk"
        };
        self.transcript
            .push(format!("{name}: {}", describe(&chunk)));
        Ok((size > 0).then(|| line_ends(&chunk)))
    }

    /// Sends a short text message on a WebSocket.
    pub(super) async fn send_message(&mut self, text: &str) -> Result<()> {
        ensure!(text.len() < 126, "this length needs further bytes");
        // A client must mask its frames, but a mask of zeros changes nothing.
        let head = [FIN | TEXT, MASKED | text.len() as u8, 0, 0, 0, 0];
        let frame = [&head, text.as_bytes()].concat();
        Ok(self.socket.write_all(&frame).await?)
    }

    /// Reads the frames of this many messages on a WebSocket.
    pub(super) async fn await_messages(&mut self, mut count: usize) -> Result<()> {
        while count > 0 {
            let first_byte = self.socket.read_u8().await?;
            let length = match self.socket.read_u8().await? {
                126 => self.socket.read_u16().await?.into(),
                127 => self.socket.read_u64().await?,
                short => short.into(),
            };
            let mut payload = vec![0; length.try_into()?];
            self.socket.read_exact(&mut payload).await?;

            let is_last = first_byte & FIN != 0;
            let (opcode, content) = (first_byte & !FIN, describe(&payload));
            self.transcript
                .push(format!("frame {opcode}, last: {is_last}, {content}"));
            count -= usize::from(is_last);
        }
        Ok(())
    }

    /// Adds an action of the test to the transcript.
    pub(super) fn note(&mut self, action: &str) {
        self.transcript.note(action);
    }

    /// Returns the transcript so far.
    pub(super) fn finish(self) -> Transcript {
        self.transcript
    }

    /// Tries another request after a complete response, and returns the transcript with its outcome.
    pub(super) async fn finish_connection(mut self) -> Transcript {
        let next = request("GET /version HTTP/1.1", "");
        // If this fails, so does the read.
        let _ = self.socket.write_all(next.as_bytes()).await;

        let outcome = match self.line().await {
            Some(status) => format!("next request: {status}"),
            None => "connection closed".to_owned(),
        };
        self.transcript.push(outcome);
        self.transcript
    }
}

/// Says how a body or a chunk relates to the boundaries of lines.
fn describe(bytes: &[u8]) -> &'static str {
    match (bytes, line_ends(bytes)) {
        ([], _) => "empty",
        (b"\n", _) => "only a line end",
        (_, 0) => "no line end",
        ([.., b'\n'], 1) => "one line",
        _ => "several lines",
    }
}

fn line_ends(bytes: &[u8]) -> usize {
    bytes.iter().filter(|byte| **byte == b'\n').count()
}
