//! A TCP stream that notices a closed connection before the next request is written to it.

use std::io::{self, Read as _};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedReadHalf;
use tokio::task::coop;

/// Returns a stream whose reads return everything that the kernel has received.
///
/// tokio reads a socket only after its runtime has polled for events, which a busy or blocked runtime does late. A
/// request would then be written to a connection that the server closed long ago, and its outcome would be unknown. The
/// HTTP/2 library reads before it writes, so with this stream it finds the end of the connection first.
pub(super) fn eager(stream: TcpStream) -> impl AsyncRead + AsyncWrite + Unpin {
    let (reader, writer) = stream.into_split();
    tokio::io::join(EagerReader(reader), writer)
}

struct EagerReader(OwnedReadHalf);

impl EagerReader {
    /// Reads without asking tokio whether the socket is ready.
    fn read_now(&self, buffer: &mut ReadBuf<'_>) -> io::Result<()> {
        let socket = SockRef::from(self.0.as_ref());
        // There is rarely anything to read, and a peek doesn't need the buffer to be initialized.
        socket.peek(&mut [MaybeUninit::uninit()])?;
        let bytes = (&*socket).read(buffer.initialize_unfilled())?;
        buffer.advance(bytes);
        Ok(())
    }
}

impl AsyncRead for EagerReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Poll::Ready(read) = Pin::new(&mut self.0).poll_read(context, buffer) {
            return Poll::Ready(read);
        }

        // Bypassing tokio also bypasses its cooperative scheduling. Charge the task's budget here, or a fast server
        // could keep the task from ever yielding.
        let budget = ready!(coop::poll_proceed(context));
        match self.read_now(buffer) {
            // The `poll_read` above has registered the waker.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
            read => {
                budget.made_progress();
                Poll::Ready(read)
            }
        }
    }
}
