//! A stream with alternating requests and responses.

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use h2::client::ResponseFuture;
use h2::{RecvStream, SendStream};

use crate::connection::{self, Connection};
use crate::scan::{Frames, Malformed};

/// A stream on which the server responds to each request.
pub struct Stream {
    sender: SendStream<Bytes>,
    response: Option<ResponseFuture>,
    body: Option<RecvStream>,
    frames: Frames,
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.sender.send_reset(h2::Reason::CANCEL);
    }
}

impl Stream {
    /// Opens a stream for a method: `package.Service/Method`.
    ///
    /// # Errors
    /// The connection is broken.
    pub async fn open(connection: &Connection, method: &str) -> Result<Stream> {
        let (response, sender) = connection.method(method)?.open().await?;
        Ok(Stream { sender, response: Some(response), body: None, frames: Frames::default() })
    }

    /// Sends a request and reads until `read` accepts a message as its response.
    ///
    /// # Errors
    /// The stream ended, or a message is [`Malformed`].
    pub async fn exchange(
        &mut self,
        request: Bytes,
        mut read: impl FnMut(&[u8]) -> Result<bool, Malformed>,
    ) -> Result<()> {
        self.sender.send_data(request, false)?;
        // A server may wait for the first request before it sends the response headers.
        if let Some(response) = self.response.take() {
            self.body = Some(connection::accept(response).await?);
        }
        let body = self.body.as_mut().context("the stream has failed")?;
        let mut answered = false;
        while !answered {
            let Some(bytes) = body.data().await else {
                connection::check(body.trailers().await?.as_ref().context("a stream ended without a status")?)?;
                bail!("a stream ended");
            };
            let bytes = bytes?;
            body.flow_control().release_capacity(bytes.len())?;
            self.frames.push(&bytes, |message| {
                answered |= read(message)?;
                Ok(())
            })?;
        }
        Ok(())
    }
}
