//! Reads a client's stream ahead of its service.
//!
//! While a service takes no requests, for example because the client reads no responses, the HTTP/2 library buffers
//! what arrives, without telling how much. Reading ahead moves these bytes to where the memory budget can count them.

use std::future::poll_fn;
use std::mem;
use std::sync::Arc;

use axum::body::Body;
use futures::channel::mpsc;
use futures::{FutureExt as _, SinkExt as _, TryStreamExt as _};

use crate::budget::Charge;
use crate::state::ConnectionState;
use crate::wire::unread::Parked;

/// Number of bytes after which reading ahead stops, so that flow control slows the client down. The connection
/// is charged for what still arrives.
const AHEAD_BYTES: usize = 32 << 10;

type Sender = mpsc::Sender<Result<(Vec<u8>, Charge), axum::Error>>;

/// Returns a body with the data of `body`, and the future that reads it, which ends with either body.
pub(crate) fn read_ahead(
    body: Body,
    connection: Arc<ConnectionState>,
) -> (Body, impl Future + Send) {
    let (sender, receiver) = mpsc::channel(0);
    // Reading begins only in the connection's next turn. Until then, what has arrived must stay counted.
    let parked = connection.unread.park_stream();
    let (reading, cancel_on_drop) = forward(body, sender, connection, parked).remote_handle();
    let data = receiver.map_ok(move |(bytes, _charge)| {
        let _owned_by_the_body = &cancel_on_drop;
        bytes
    });
    (Body::from_stream(data), reading)
}

/// Sends all data that has arrived in one piece, whenever the service has taken the previous one.
async fn forward(
    body: Body,
    mut service: Sender,
    connection: Arc<ConnectionState>,
    parked: Parked,
) -> Result<(), mpsc::SendError> {
    drop(parked);
    let mut body = body.into_data_stream();
    let mut bytes = Vec::new();
    let mut end = None;
    while end.is_none() || !bytes.is_empty() {
        let is_full = bytes.len() >= AHEAD_BYTES;
        let _parked = is_full.then(|| connection.unread.park_stream());
        let mut charge = connection.account.for_request();
        charge.set(bytes.capacity());
        tokio::select! {
            biased;
            data = body.try_next(), if !is_full && end.is_none() => match data {
                Ok(Some(data)) => {
                    connection.unread.taken(&data);
                    bytes.extend_from_slice(&data);
                }
                ended => end = Some(ended),
            },
            _ = poll_fn(|cx| service.poll_ready(cx)), if !bytes.is_empty() => {
                charge.set(bytes.capacity());
                service.start_send(Ok((mem::take(&mut bytes), charge)))?;
            }
        }
    }
    if let Some(Err(error)) = end {
        service.send(Err(error)).await
    } else {
        Ok(())
    }
}
