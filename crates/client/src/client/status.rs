//! Snapshot of a client's state, for diagnosis.

use std::time::Duration;

use tokio::time::Instant;

use crate::{Client, Endpoint};

/// State of a client; see [`Client::status`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ClientStatus {
    /// State of each endpoint.
    pub endpoints: Vec<EndpointStatus>,
    /// Number of open watch streams.
    pub watch_streams: usize,
    /// Number of watches.
    pub watchers: usize,
}

/// State of an endpoint.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct EndpointStatus {
    /// The endpoint.
    pub endpoint: Endpoint,
    /// Why the endpoint is not in use, and for how long; `None` if it is usable as far as known.
    pub problem: Option<EndpointProblem>,
    /// Last failure and how long ago it happened, even if the endpoint has recovered.
    pub last_error: Option<EndpointProblem>,
    /// Number of watch streams to this endpoint.
    pub watch_streams: usize,
}

/// A failure of an endpoint; see [`EndpointStatus`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct EndpointProblem {
    /// Description of the failure, for humans.
    pub reason: String,
    /// Time since the failure.
    pub age: Duration,
}

impl EndpointProblem {
    fn new(reason: &str, age: Duration) -> EndpointProblem {
        EndpointProblem {
            reason: reason.to_owned(),
            age,
        }
    }
}

impl Client {
    /// Returns the health of each endpoint and the active watches, without contacting a server.
    ///
    /// ```no_run
    /// # fn example(client: stentor_client::Client) {
    /// for endpoint in client.status().endpoints {
    ///     match endpoint.problem {
    ///         None => println!("{}: {} streams", endpoint.endpoint, endpoint.watch_streams),
    ///         Some(problem) => println!("{}: {}, for {:?}", endpoint.endpoint, problem.reason, problem.age),
    ///     }
    /// }
    /// # }
    /// ```
    pub fn status(&self) -> ClientStatus {
        let now = Instant::now();
        let pool = &self.core.pool;
        let counts = self.hub.counts.lock();
        let known = pool.endpoints();
        let health = pool.health();

        let mut endpoints = Vec::with_capacity(known.len());
        for (index, endpoint) in known {
            let current = health.problem(index);
            let last = health.last_problem(index);
            endpoints.push(EndpointStatus {
                endpoint,
                problem: current.map(|(problem, since)| {
                    EndpointProblem::new(problem.text(), now.duration_since(since))
                }),
                last_error: last.map(|(problem, at)| {
                    EndpointProblem::new(problem.text(), now.duration_since(*at))
                }),
                watch_streams: counts.streams.get(&index).copied().unwrap_or(0),
            });
        }

        ClientStatus {
            endpoints,
            watch_streams: counts.streams.values().sum(),
            watchers: counts.watchers,
        }
    }
}
