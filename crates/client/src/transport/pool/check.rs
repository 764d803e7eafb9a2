//! Checks the identity of a member, and whether it can serve: on each new connection, and while its endpoint is suspect
//! or has failed.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::{
    AuthenticateRequest, MemberListRequest, ResponseHeader, StatusRequest, StatusResponse,
};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::endpoint::Endpoint;
use crate::fault::{EndpointProblem, Fault, Reaction};
use crate::reason::Reason;
use crate::transport::connection::{Connection, Purpose};
use crate::transport::pool::health::Health;
use crate::transport::pool::{Pool, PoolState, Successors, USUAL_MEMBERS};
use crate::transport::race::staggered;

/// Maximum time for which a new connection waits to learn its cluster, if the endpoint last led to the client's. A slow
/// member must not cost a call its timeout.
const IDENTIFY_TIME: Duration = Duration::from_secs(1);

/// Time after which a silent member counts as gone, at the first check. It can be short, since only new
/// calls go elsewhere: those that were sent keep their connection and their own timeout.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks that reach only members without a leader take a new connection this many times in a row, and then only
/// once in as many. The whole cluster may lack a leader, and handshakes of all clients would delay the election.
const REDIALS: u64 = 6;

impl Pool {
    /// Checks the endpoints that are in use, in the background.
    ///
    /// The check of a `silent` connection uses that connection, since others to its endpoint may lead to other members.
    pub(crate) fn suspect(&self, silent: Option<&Connection>) {
        let suspects = self.health().suspect(Instant::now());
        for index in suspects {
            self.start_check(
                index,
                silent
                    .filter(|it| it.index == index && !it.has_failed())
                    .cloned(),
            );
        }
    }

    /// Replaces the task that checks an endpoint. The old one may be waiting for a member that hangs.
    pub(super) fn start_check(&self, index: usize, silent: Option<Connection>) {
        let Some(endpoint) = self.0.member(index) else {
            return;
        };
        // Locked before the task runs, or it could start its own successor, which this would then cancel.
        let mut check = endpoint.check.lock();
        let task = self
            .owner()
            .handle
            .spawn(run(Arc::downgrade(&self.0), index, silent));
        *check = Some(AbortOnDropHandle::new(task));
    }

    /// Returns how long to wait for a member that may be merely busy, after `limit` was not enough.
    pub(crate) fn longer_timeout(&self, limit: Duration) -> Duration {
        (limit * 2).min(self.max_check_timeout())
    }

    fn max_check_timeout(&self) -> Duration {
        self.try_timeout().max(CHECK_TIMEOUT) * 4
    }

    /// Refuses a new connection that leads to another cluster, before any write is sent there.
    pub(super) async fn check_cluster(&self, connection: Connection) -> Result<Connection, Fault> {
        // The first response will define the cluster.
        if self.len() == 1 && self.identity().cluster() == 0 && connection.number == 0 {
            return Ok(connection);
        }
        let is_own_cluster = self.identity().is_own_cluster(connection.index);
        match self
            .probe(
                &connection,
                if is_own_cluster {
                    IDENTIFY_TIME
                } else {
                    self.max_check_timeout()
                },
            )
            .await
        {
            Ok((header, _)) => self.recognize(&connection, header).await?,
            Err(fault @ Fault::DeadlineExceeded) if !is_own_cluster => return Err(fault),
            Err(_) => return Ok(connection),
        }
        // If each recovery took the same number of requests, a round-robin proxy could send the retry to the same
        // unhealthy member for ever.
        if self.is_behind_proxy() && self.health().flip_coin() {
            self.probe(&connection, IDENTIFY_TIME).await.ok();
        }
        Ok(connection)
    }

    /// Like [`identify`](Self::identify), but moves to another cluster if that is the successor of the client's.
    async fn recognize(
        &self,
        connection: &Connection,
        header: Option<ResponseHeader>,
    ) -> Result<(), Fault> {
        let identified = self.identify(connection, header);
        let Err(other @ Fault::OtherCluster { cluster, own, .. }) = &identified else {
            return identified;
        };
        let Some(request) = self.identity().succession(*cluster, Instant::now()) else {
            return identified;
        };
        let refuse = |why| {
            let remedy = "To use it all the same, restart the program without a saved position, or see `ClientBuilder::accept_replaced_cluster`";
            Err(Fault::Replaced(format!("{other}. {why}. {remedy}").into()))
        };
        if self.identity().is_stray(connection.index) {
            return refuse("The two have run side by side");
        }
        if self.0.options.successors == Successors::Restored {
            match timeout(self.max_check_timeout(), connection.send(None, request)).await {
                Ok(Ok(response)) if response.descends => {}
                Ok(Ok(_)) => return refuse("It has no record of being restored from that cluster"),
                Ok(Err(fault)) if fault.reaction() == Reaction::Fail => {
                    return refuse(
                        "It doesn't tell whether it was restored from that cluster, as only Stentor does",
                    );
                }
                _ => return identified,
            }
        }
        if self.identity().adopt(*cluster, Instant::now()) {
            tracing::warn!("cluster {own:x} no longer responds: using cluster {cluster:x} instead");
            self.0
                .members
                .lock()
                .known
                .values()
                .for_each(|endpoint| endpoint.leave(None));
        }
        self.identify(connection, header)
    }

    pub(crate) fn accepts_any_successor(&self) -> bool {
        self.0.options.successors == Successors::Any
    }

    /// Asks all endpoints for their cluster, and returns one that leads to this one.
    pub(crate) async fn endpoint_of(&self, cluster: u64) -> Option<Endpoint> {
        let endpoints = self.endpoints();
        let clusters = join_all(endpoints.iter().map(|(index, _)| self.cluster_at(*index))).await;
        std::iter::zip(endpoints, clusters)
            .find_map(|((_, endpoint), found)| (found == Some(cluster)).then_some(endpoint))
    }

    async fn cluster_at(&self, index: usize) -> Option<u64> {
        match self.0.open(index, Purpose::Call).await {
            Ok(connection) => {
                let (header, _) = self.probe(&connection, CHECK_TIMEOUT).await.ok()?;
                Some(header?.cluster_id)
            }
            Err(Fault::OtherCluster { cluster, .. }) => Some(cluster),
            Err(_) => None,
        }
    }

    /// Requests a member's status; `None` if it responds but requires another token or the root role.
    pub(super) async fn status(
        &self,
        connection: &Connection,
        limit: Duration,
    ) -> Result<Option<StatusResponse>, EndpointProblem> {
        let endpoint = &connection.endpoint;
        let fault = match self.probe(connection, limit).await {
            Ok((header, status)) => {
                self.recognize(connection, header)
                    .await
                    .map_err(|fault| EndpointProblem::of_opening(&fault))?;
                return Ok(status);
            }
            Err(Fault::DeadlineExceeded) => {
                return Err(EndpointProblem::Unreachable(
                    format!("{endpoint} does not respond").into(),
                ));
            }
            Err(fault) => fault,
        };
        match fault.reaction() {
            Reaction::RetryElsewhere(Some(problem)) => Err(problem),
            _ if fault.is_of_another_service() => Err(EndpointProblem::Unfit(
                format!("{endpoint} does not serve clients of etcd: {fault}").into(),
            )),
            _ => Ok(None),
        }
    }

    /// Returns the header that names the member and its cluster, and the status if this user may see it.
    async fn probe(
        &self,
        connection: &Connection,
        limit: Duration,
    ) -> Result<(Option<ResponseHeader>, Option<StatusResponse>), Fault> {
        let attempt = || async {
            let token = self.token();
            let status = connection.send(token.as_ref(), StatusRequest {}).await;
            let header = match (status, self.login(connection.index)) {
                // Some releases of etcd tell their status only to the root role.
                (Err(Fault::Etcd(EtcdError::PermissionDenied)), _) => {
                    connection
                        .send(token.as_ref(), MemberListRequest::default())
                        .await?
                        .header
                }
                // The token has expired, or this is another cluster.
                (Err(Fault::Etcd(EtcdError::InvalidAuthToken)), Some(login)) => {
                    connection.send(None, login).await?.header
                }
                (status, _) => {
                    let status = status?;
                    self.health().reported(connection.index, &status);
                    return Ok((status.header, Some(status)));
                }
            };
            Ok((header, None))
        };
        // A proxy may pass one request to a member that hangs, and the next to a healthy one.
        let times = if self.is_behind_proxy() {
            USUAL_MEMBERS
        } else {
            1
        };
        timeout(limit, staggered(times, limit / 4, attempt))
            .await
            .unwrap_or(Err(Fault::DeadlineExceeded))
    }

    /// Returns the request that identifies a member which refuses the token. It is expensive for the member, so it is
    /// only used to tell several endpoints apart, or after another cluster has responded.
    fn login(&self, index: usize) -> Option<AuthenticateRequest> {
        self.token()?
            .login
            .as_deref()
            .filter(|_| self.len() > 1 || !self.identity().is_own_cluster(index))
            .cloned()
    }

    /// Checks whether a connection leads to a member that can serve, and returns the finding. `number` counts the checks
    /// in a row.
    async fn check(&self, connection: &Connection, number: u64, limit: &mut Duration) -> Reason {
        let asked = Instant::now();
        let status = self.status(connection, *limit).await;
        if asked.elapsed() >= *limit {
            *limit = self.longer_timeout(*limit);
        }
        let found = status.and_then(|status| fitness(status, &connection.endpoint, &self.health()));
        let problem = match found {
            Ok(finding) => {
                self.identity().served(connection.index);
                self.succeeded(connection);
                return finding.into();
            }
            Err(problem) => problem,
        };
        let finding = problem.reason().clone();
        match problem {
            // The status may be waiting behind other responses.
            EndpointProblem::Unreachable(_) if connection.state.progress.last() > Some(asked) => {}
            EndpointProblem::Unfit(_) if number > REDIALS && !number.is_multiple_of(REDIALS) => {
                self.problem(connection.index, problem);
            }
            _ => self.failed(connection, problem),
        }
        finding
    }
}

/// Describes a member by its status, or returns why it can't serve.
fn fitness(
    status: Option<StatusResponse>,
    endpoint: &Endpoint,
    health: &Health,
) -> Result<String, EndpointProblem> {
    let unfit = |why| Err(EndpointProblem::Unfit(format!("{endpoint} {why}").into()));
    match status {
        None => Ok(format!("{endpoint} responds")),
        // A learner refuses writes, so voters are better. But it may serve the reads and watches of a client that was
        // given nothing else.
        Some(status) if status.is_learner && health.knows_voter() => unfit("is a learner"),
        // Servers without members, such as kine, have no leader either.
        Some(StatusResponse {
            leader: 0,
            header: Some(header),
            ..
        }) if header.member_id != 0 => unfit("responds, but has no leader"),
        Some(status) if status.errors.is_empty() => {
            Ok(format!("{endpoint} responds and has a leader"))
        }
        Some(status) => Ok(format!(
            "{endpoint} responds, but reports: {}",
            status.errors.join(", ")
        )),
    }
}

/// Checks an endpoint for as long as its health asks for that. The pool owns this task, so the task holds on to the pool
/// only during steps with a time limit.
async fn run(pool: Weak<PoolState>, index: usize, mut silent: Option<Connection>) {
    let mut limit = CHECK_TIMEOUT;
    for number in 1.. {
        let Some(pause) = pool
            .upgrade()
            .and_then(|pool| pool.health.lock().next_check(index))
        else {
            return;
        };
        sleep(pause).await;
        let Some(pool) = pool.upgrade().map(Pool) else {
            return;
        };
        pool.0.add_original_endpoints();
        let connection = match silent.take() {
            Some(connection) => Ok(Ok(connection)),
            None => timeout(limit, pool.0.open(index, Purpose::Call)).await,
        };
        let finding = match connection {
            Ok(Ok(connection)) => pool.check(&connection, number, &mut limit).await,
            // The attempt to connect records its failure itself, and goes on after the timeout.
            Ok(Err(fault)) => fault.reason(),
            Err(_) => continue,
        };
        pool.health().checked(index, finding, Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Backoff;
    use crate::transport::Random;

    fn health() -> Health {
        Health::new(2, Backoff::default(), Random::seeded(3))
    }

    #[test]
    fn learners_are_used_only_by_clients_without_voters() {
        let endpoint = Endpoint::parse("a:1").unwrap();
        let learner = StatusResponse {
            is_learner: true,
            ..Default::default()
        };
        let mut health = health();

        health.reported(0, &learner);
        assert!(fitness(Some(learner.clone()), &endpoint, &health).is_ok());

        health.reported(1, &StatusResponse::default());
        assert!(fitness(Some(learner), &endpoint, &health).is_err());
    }

    #[test]
    fn only_members_need_a_leader() {
        for member_id in [0, 1] {
            let header = Some(ResponseHeader {
                member_id,
                ..Default::default()
            });
            let status = StatusResponse {
                header,
                ..Default::default()
            };
            assert_eq!(
                fitness(Some(status), &Endpoint::parse("a:1").unwrap(), &health()).is_ok(),
                member_id == 0
            );
        }
    }
}
