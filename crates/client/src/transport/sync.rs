//! Takes the endpoints from the cluster's member list, once or periodically.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use stentor_proto::etcdserverpb::MemberListRequest;
use tokio::task::JoinSet;

use crate::endpoint::InvalidEndpoint;
use crate::transport::{Core, Purpose, RetryRule};
use crate::{Endpoint, Error, ErrorKind, Result};

impl Core {
    pub(crate) async fn sync_endpoints(&self) -> Result<()> {
        let request = MemberListRequest { linearizable: true };
        let completed = self.call(Purpose::Call, RetryRule::Always, request).await?;
        let members = completed.response.members;

        // A member that has not started has no name yet.
        let serving = members
            .iter()
            .filter(|member| !member.is_learner && !member.name.is_empty());
        let mut endpoints = Vec::new();
        for url in serving.flat_map(|member| &member.client_ur_ls) {
            match self.parse_endpoint(url) {
                Ok(endpoint) => endpoints.push(endpoint),
                Err(error) => tracing::debug!(%error, "a member's address is left out"),
            }
        }

        if endpoints.is_empty() {
            return Err(Error::with(
                ErrorKind::InvalidEndpoint,
                "the cluster's member list contains no usable address",
            ));
        }
        self.pool.replace_endpoints(endpoints);
        Ok(())
    }

    /// Parses an address, and checks that it matches the TLS settings.
    pub(crate) fn parse_endpoint(
        &self,
        url: &str,
    ) -> std::result::Result<Endpoint, InvalidEndpoint> {
        let endpoint = Endpoint::parse(url)?;
        self.pool.check_scheme(&endpoint)?;
        Ok(endpoint)
    }
}

/// Periodic background work of a client. Its task starts with the first call and ends with the client.
#[derive(Default)]
pub(crate) struct EndpointSync {
    sync_interval: Option<Duration>,
    task: Mutex<JoinSet<()>>,
}

impl EndpointSync {
    pub(crate) fn new(sync_interval: Option<Duration>) -> EndpointSync {
        EndpointSync {
            sync_interval,
            task: Mutex::default(),
        }
    }

    /// Starts the task if there is periodic work and it is not running yet.
    pub(crate) fn start(&self, core: &Core) {
        let Some(interval) = self.sync_interval else {
            return;
        };

        let mut task = self.task.lock();
        if task.is_empty() {
            // The task must not keep itself alive, so its core has a separate `EndpointSync`. A sync may take until the
            // next one is due.
            let core = Core {
                endpoint_sync: Arc::default(),
                call_timeout: Some(interval),
                ..core.clone()
            };
            task.spawn_on(sync_periodically(core.clone(), interval), core.runtime());
        }
    }
}

async fn sync_periodically(core: Core, interval: Duration) {
    loop {
        let pause = core.fork_random().around(interval);
        tokio::time::sleep(pause).await;

        match core.sync_endpoints().await {
            Err(error) if error.kind() == ErrorKind::Closed => return,
            Err(error) => tracing::debug!(
                error = format_args!("{error:#}"),
                "can't sync endpoints from the cluster"
            ),
            Ok(()) => {}
        }
    }
}
