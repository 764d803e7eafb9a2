use stentor_proto::historypb::{ResolveRequest, ResolveResponse};

use crate::history::Moment;
use crate::keyspace::{KnownCluster, revision};
use crate::transport::{Completed, Purpose, Retry, Unary};
use crate::{Client, Error, ErrorKind, Result};

/// Calls of the history service that belong to one read, so that the same cluster must serve all of them.
pub(super) struct Calls {
    pub(super) client: Client,
    pub(super) cluster: KnownCluster,
}

impl Calls {
    pub(super) fn new(client: &Client) -> Calls {
        Calls {
            client: client.clone(),
            cluster: KnownCluster::default(),
        }
    }

    pub(super) async fn resolve(&mut self, at: Option<Moment>) -> Result<ResolveResponse> {
        self.call(
            Purpose::Call,
            ResolveRequest {
                at: at.map(Moment::to_wire),
            },
        )
        .await
    }

    pub(super) async fn page<Q: Unary + Clone>(&mut self, request: &Q) -> Result<Q::Response> {
        self.call(Purpose::Bulk, request.clone()).await
    }

    async fn call<Q: Unary>(&mut self, purpose: Purpose, request: Q) -> Result<Q::Response> {
        let core = &self.client.core;
        let Completed {
            response,
            connection,
            ..
        } = core
            .call(purpose, Retry::Always, request)
            .await
            .map_err(explain)?;
        let header = Q::header(&response).unwrap_or_default();
        self.cluster
            .check(header.cluster_id)
            .map_err(|error| error.at(&connection.endpoint))?;
        core.newest_revision.observe(revision(header.revision));
        Ok(response)
    }
}

/// Replaces etcd's complaint about an unknown service.
fn explain(error: Error) -> Error {
    if error.kind() != ErrorKind::Unsupported {
        return error;
    }
    let text = "this cluster has no history by time: only Stentor has. etcd can read and watch by revision";
    Error::with_only(ErrorKind::Unsupported, text).instead_of(error)
}
