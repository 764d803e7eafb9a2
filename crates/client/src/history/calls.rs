use stentor_proto::historypb::{ResolveRequest, ResolveResponse};

use crate::history::Moment;
use crate::keyspace::{KnownCluster, revision};
use crate::transport::{Completed, Purpose, RetryRule, Unary};
use crate::{Client, Error, ErrorKind, Result};

/// The calls that make up one read of the history. Checks that the same cluster serves all of them.
pub(super) struct HistoryCalls {
    pub(super) client: Client,
    pub(super) cluster: KnownCluster,
}

impl HistoryCalls {
    pub(super) fn new(client: &Client) -> HistoryCalls {
        HistoryCalls {
            client: client.clone(),
            cluster: KnownCluster::default(),
        }
    }

    pub(super) async fn resolve(&mut self, at: Option<Moment>) -> Result<ResolveResponse> {
        let at = at.map(Moment::to_wire);
        self.call(Purpose::Call, ResolveRequest { at }).await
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
            .call(purpose, RetryRule::Always, request)
            .await
            .map_err(explain_unsupported)?;

        let header = Q::header(&response).unwrap_or_default();
        self.cluster
            .check(header.cluster_id)
            .map_err(|error| error.at(&connection.endpoint))?;
        core.newest_revision.observe(revision(header.revision));
        Ok(response)
    }
}

/// Replaces etcd's complaint about an unknown service.
fn explain_unsupported(error: Error) -> Error {
    if error.kind() != ErrorKind::Unsupported {
        return error;
    }

    let text = "this cluster has no history by time: only Stentor has. etcd can read and watch by revision";
    Error::with_full_message(ErrorKind::Unsupported, text).with_origin_of(error)
}
