use stentor_proto::historypb::{
    ChangesRequest, ChangesResponse, DiffRequest, DiffResponse, RangeAtRequest, RangeAtResponse, ResolveRequest,
    ResolveResponse, VersionsRequest, VersionsResponse,
};

use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::keyspace::{KnownCluster, revision};
use crate::transport::{Answered, Purpose, Retry};

/// Calls of the history service that belong to one read, so that the same cluster must answer all of them.
pub(super) struct Calls {
    pub(super) client: Client,
    pub(super) cluster: KnownCluster,
}

macro_rules! calls {
    ($($method:ident($request:ty) -> $response:ty, $purpose:expr;)*) => {$(
        pub(super) async fn $method(&mut self, request: $request) -> Result<$response> {
            let core = self.client.core();
            let Answered { answer, connection, .. } = core.call($purpose, Retry::Always, request).await.map_err(explain)?;
            let header = answer.header.unwrap_or_default();
            self.cluster.check(header.cluster_id).map_err(|error| error.at(&connection.endpoint))?;
            core.newest_revision.observe(revision(header.revision));
            Ok(answer)
        }
    )*};
}

impl Calls {
    pub(super) fn new(client: &Client) -> Calls {
        Calls { client: client.clone(), cluster: KnownCluster::default() }
    }

    calls! {
        resolve(ResolveRequest) -> ResolveResponse, Purpose::Call;
        versions(VersionsRequest) -> VersionsResponse, Purpose::Bulk;
        range_at(RangeAtRequest) -> RangeAtResponse, Purpose::Bulk;
        diff(DiffRequest) -> DiffResponse, Purpose::Bulk;
        changes(ChangesRequest) -> ChangesResponse, Purpose::Bulk;
    }
}

/// Replaces etcd's complaint about an unknown service.
fn explain(error: Error) -> Error {
    if error.kind() != ErrorKind::Unsupported {
        return error;
    }
    let text = "this cluster has no history by time: only Stentor has. etcd can read and watch by revision";
    let explained = Error::with_only(ErrorKind::Unsupported, text).after(error.attempts());
    match error.endpoint() {
        Some(endpoint) => explained.at(endpoint),
        None => explained,
    }
}
