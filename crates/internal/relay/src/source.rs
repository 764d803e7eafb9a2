//! Connections to the source.

use std::path::PathBuf;

use bytes::Bytes;
use futures::future::BoxFuture;
use stentor_client::raw::{PooledChannel, Purpose};
use stentor_client::request::ReadPoint;
use stentor_client::{Client, ErrorKind, KeyRange, Result};
use stentor_proto::{KeyInterval, RangeEnd, Revision};

use crate::Relay;

/// The source. Cheap to clone; clones share their connections.
#[derive(Clone, Debug)]
pub struct Source {
    client: Client,
    prefix: Bytes,
    pub(crate) directory: Option<PathBuf>,
}

impl Source {
    /// Creates a source from a client with the relay's own credentials.
    pub fn new(client: Client) -> Source {
        Source {
            client,
            prefix: Bytes::new(),
            directory: None,
        }
    }

    /// Restricts the copy to the keys with a prefix. An existing copy must have been created with the same one.
    #[must_use]
    pub fn with_prefix(self, prefix: impl Into<Bytes>) -> Source {
        Source {
            prefix: prefix.into(),
            ..self
        }
    }

    /// Sets a directory for a temporary file, which holds a large source while the first copy is created. Without one,
    /// the whole source is kept in memory.
    #[must_use]
    pub fn with_directory(self, directory: Option<PathBuf>) -> Source {
        Source { directory, ..self }
    }

    /// Returns the prefix of the copied keys, which is empty if all are copied.
    pub fn prefix(&self) -> &Bytes {
        &self.prefix
    }

    /// Returns the keys that are copied.
    pub(crate) fn keys(&self) -> KeyRange {
        if self.prefix.is_empty() {
            KeyRange::all()
        } else {
            KeyRange::prefix(self.prefix.clone())
        }
    }

    /// Returns the lowest key that is copied. The relay has the permission to read it, and it rarely exists.
    pub(crate) fn first_key(&self) -> Bytes {
        if self.prefix.is_empty() {
            Bytes::from_static(b"\0")
        } else {
            self.prefix.clone()
        }
    }

    /// Returns whether all keys of a range are copied.
    pub(crate) fn is_copied(&self, range: &KeyInterval) -> bool {
        let ends_inside = || match (range.end(), KeyInterval::prefix(self.prefix.clone()).end()) {
            (RangeEnd::Single, _) | (_, RangeEnd::Unbounded) => true,
            (RangeEnd::Before(end), RangeEnd::Before(limit)) => end <= limit,
            _ => false,
        };
        self.prefix.is_empty() || range.start().starts_with(&self.prefix) && ends_inside()
    }

    /// Returns whether the source can be read at a revision, or has compacted it.
    pub(crate) fn has_revision(&self, revision: Revision) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move {
            match self
                .client
                .count(KeyRange::key(self.first_key()))
                .at(revision)
                .await
            {
                Err(error) if error.kind() == ErrorKind::Compacted => Ok(false),
                read => read.map(|_| true),
            }
        })
    }

    /// Returns the client, which uses the relay's own credentials.
    pub fn client(&self) -> &Client {
        &self.client
    }

    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.client
            .endpoints()
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    /// Returns the id of the cluster and its newest revision, as of now or later.
    ///
    /// # Errors
    /// Returns the errors of a list.
    pub fn newest(&self) -> BoxFuture<'_, Result<ReadPoint>> {
        Box::pin(async move {
            let read = self
                .client
                .list(KeyRange::key(self.first_key()))
                .keys_only()
                .await?;
            Ok(ReadPoint::from(&read))
        })
    }
}

impl Relay {
    /// Returns a connection for the calls of clients, which bring their own credentials. Each purpose has its own, so
    /// that a large response doesn't delay events. Report the outcome of each call to it, so that later calls avoid
    /// failed endpoints. Waits while no endpoint is healthy, so callers need a deadline. Cancel safe.
    pub(crate) async fn connection(&self, purpose: Purpose) -> PooledChannel {
        let connection = self.source().client.pooled_channel(purpose).await;
        // Another cluster has replaced the source. Until the relay has started again with that id, its clients can't
        // know, so that cluster must neither get their writes nor check their permissions.
        if ![0, self.node().identity().cluster_id].contains(&connection.cluster_id()) {
            return std::future::pending().await;
        }
        connection
    }
}
