use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_core::future::BoxFuture;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Channel;
use tracing::Instrument as _;

use crate::client::ClientBuilder;
use crate::endpoint::Endpoint;
use crate::raw::error::{Error, Result};
use crate::transport::{DialHistory, Dialed, HEAD_START, NO_LIMIT, first_of, spans};

/// Open connection with the settings for its calls.
#[derive(Clone)]
pub(crate) struct Connection {
    pub(crate) endpoint: Endpoint,
    pub(crate) channel: Channel,
    opened: Dialed,
    pub(crate) call_timeout: Option<Duration>,
    pub(crate) token: Option<MetadataValue<Ascii>>,
    pub(crate) max_request_bytes: usize,
    pub(crate) max_response_bytes: usize,
}

impl Connection {
    /// Connects to the first endpoint that answers, without authentication. If one is slow, the next is tried in
    /// parallel.
    pub(crate) fn open(builder: &ClientBuilder) -> BoxFuture<'_, Result<Connection>> {
        Box::pin(async move {
            let (endpoints, dial) = builder.dialling()?;
            let dial = &dial;
            let open = |endpoint: Endpoint| async move {
                let history = Arc::<DialHistory>::default();
                let opened = dial.open(&endpoint, &history).instrument(spans::dial(&endpoint)).await?;
                Ok::<_, Error>((endpoint, opened))
            };
            let opened = first_of(endpoints, HEAD_START, open).await;
            let (endpoint, opened) = opened.map_err(|failure| failure.unwrap_or(Error::NoEndpoint))?;
            let (channel, call_timeout) =
                (opened.channel.clone(), builder.call_timeout.filter(|_| !builder.waits_for_answers));
            Ok(Connection {
                endpoint,
                channel,
                opened,
                call_timeout,
                token: None,
                max_request_bytes: NO_LIMIT,
                max_response_bytes: NO_LIMIT,
            })
        })
    }

    pub(crate) fn error(&self, status: &tonic::Status) -> Error {
        self.opened.refusal.fault(status, &self.endpoint)
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection")
            .field("endpoint", &self.endpoint)
            .field("call_timeout", &self.call_timeout)
            .field("authenticated", &self.token.is_some())
            .finish_non_exhaustive()
    }
}
