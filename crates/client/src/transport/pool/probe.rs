//! Asks a member who it is, and whether it can serve.

use std::sync::Weak;
use std::time::Duration;

use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::{
    AuthenticateRequest, MemberListRequest, ResponseHeader, StatusRequest, StatusResponse,
};
use tokio::time::{Instant, sleep, timeout};

use crate::endpoint::Endpoint;
use crate::fault::{EndpointProblem, Fault, Reaction};
use crate::transport::connection::{Connection, Purpose};
use crate::transport::pool::{Pool, PoolState, USUAL_MEMBERS};
use crate::transport::race::staggered;

/// Maximum time for which a new connection waits to learn its cluster. A slow member must not cost a call its timeout.
const GREETING_TIME: Duration = Duration::from_secs(1);

/// A prober that reaches only members without a leader takes a new connection this many times in a row, and then only
/// once in as many probes. The whole cluster may lack a leader, and handshakes of all clients would delay the election.
const REDIALS: u64 = 6;

impl Pool {
    /// Refuses a new connection that leads to another cluster, before any write is sent there.
    pub(super) async fn greet(&self, connection: Connection) -> Result<Connection, Fault> {
        // The first answer will define the cluster.
        if self.len() == 1 && self.0.identity.lock().cluster == 0 && connection.number == 0 {
            return Ok(connection);
        }
        let Ok((header, _)) = self.inquire(&connection, GREETING_TIME).await else { return Ok(connection) };
        self.identify(&connection, header)?;
        // If each recovery took the same number of requests, a round-robin proxy could send the retry to the same
        // unhealthy member for ever.
        if self.is_behind_proxy() && self.health().toss() {
            self.inquire(&connection, GREETING_TIME).await.ok();
        }
        Ok(connection)
    }

    /// Requests a member's status; `None` if it answers but requires another token or the root role.
    pub(super) async fn status(
        &self,
        connection: &Connection,
        patience: Duration,
    ) -> Result<Option<StatusResponse>, EndpointProblem> {
        let endpoint = &connection.endpoint;
        let answer = self.inquire(connection, patience).await;
        let fault = match answer.and_then(|(header, status)| self.identify(connection, header).map(|()| status)) {
            Ok(status) => return Ok(status),
            Err(Fault::DeadlineExceeded) => {
                return Err(EndpointProblem::Unreachable(format!("{endpoint} does not answer").into()));
            }
            Err(fault) => fault,
        };
        match fault.reaction() {
            Reaction::RetryElsewhere(Some(problem)) => Err(problem),
            _ if fault.is_of_another_service() => {
                Err(EndpointProblem::Unfit(format!("{endpoint} does not serve clients of etcd: {fault}").into()))
            }
            _ => Ok(None),
        }
    }

    /// Returns the header that names the member and its cluster, and the status if this user may see it.
    async fn inquire(
        &self,
        connection: &Connection,
        patience: Duration,
    ) -> Result<(Option<ResponseHeader>, Option<StatusResponse>), Fault> {
        let inquiry = || async {
            let token = self.token();
            let status = connection.send(token.as_ref(), StatusRequest {}).await;
            let header = match (status, self.login()) {
                // Some releases of etcd tell their status only to the root role.
                (Err(Fault::Etcd(EtcdError::PermissionDenied)), _) => {
                    connection.send(token.as_ref(), MemberListRequest::default()).await?.header
                }
                // The token has expired, or this is another cluster.
                (Err(Fault::Etcd(EtcdError::InvalidAuthToken)), Some(login)) => {
                    connection.send(None, login).await?.header
                }
                (status, _) => return status.map(|status| (status.header, Some(status))),
            };
            Ok((header, None))
        };
        // A proxy may pass one request to a member that hangs, and the next to a healthy one.
        let times = if self.is_behind_proxy() { USUAL_MEMBERS } else { 1 };
        timeout(patience, staggered(times, patience / 4, inquiry)).await.unwrap_or(Err(Fault::DeadlineExceeded))
    }

    /// Returns the request that identifies a member which refuses the token. It is expensive for the member, so it is
    /// only used to tell several endpoints apart.
    fn login(&self) -> Option<AuthenticateRequest> {
        self.token()?.login.as_deref().filter(|_| self.len() > 1).cloned()
    }

    /// Checks whether an endpoint leads to a member that can serve. `number` counts the probes of this outage.
    async fn probe(&self, index: usize, number: u64, patience: &mut Duration) -> Result<(), EndpointProblem> {
        let connection =
            self.0.open(index, Purpose::Call).await.map_err(|fault| EndpointProblem::of_opening(&fault))?;
        let begun = Instant::now();
        let status = self.status(&connection, *patience).await;
        if begun.elapsed() >= *patience {
            *patience = self.more_patience(*patience);
        }
        let checked = status.and_then(|status| status.map_or(Ok(()), |it| check_fitness(&it, &connection.endpoint)));
        match &checked {
            Ok(()) => {}
            Err(EndpointProblem::Unfit(_)) if number > REDIALS && !number.is_multiple_of(REDIALS) => {}
            Err(_) => drop(self.discard(&connection)),
        }
        checked
    }
}

/// Checks whether a member can serve, by its status.
pub(super) fn check_fitness(status: &StatusResponse, endpoint: &Endpoint) -> Result<(), EndpointProblem> {
    if status.is_learner {
        return Err(EndpointProblem::Unfit(format!("{endpoint} is a learner").into()));
    }
    // Servers without members, such as kine, have no leader either.
    if status.leader == 0 && status.header.is_some_and(|header| header.member_id != 0) {
        return Err(EndpointProblem::Unfit(format!("{endpoint} answers, but has no leader").into()));
    }
    Ok(())
}

/// Probes a failed endpoint until it recovers or the pool is dropped.
pub(super) async fn until_healthy(pool: Weak<PoolState>, index: usize) {
    let mut patience = None;
    for number in 1.. {
        let Some(pause) = pool.upgrade().map(|pool| pool.health.lock().pause(index)) else { return };
        sleep(pause).await;
        let Some(pool) = pool.upgrade().map(Pool) else { return };
        // A call in progress may have succeeded meanwhile.
        if pool.health().ends_probing(index) {
            return;
        }
        match pool.probe(index, number, patience.get_or_insert(pool.try_timeout())).await {
            Ok(()) => pool.0.recovered(index),
            Err(problem) => {
                pool.0.failed(index, problem);
                pool.0.add_original_endpoints();
            }
        }
        if pool.health().ends_probing(index) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_members_need_a_leader() {
        for member_id in [0, 1] {
            let header = Some(ResponseHeader { member_id, ..Default::default() });
            let status = StatusResponse { header, ..Default::default() };
            assert_eq!(check_fitness(&status, &Endpoint::parse("a:1").unwrap()).is_ok(), member_id == 0);
        }
    }
}
