//! Asks the endpoints for their status while a call gets no answer: the client leaves members that can't serve, and
//! the error can give the reason.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::Endpoint;
use crate::fault::EndpointProblem;
use crate::reason::Reason;
use crate::transport::pool::probe::check_fitness;
use crate::transport::{Connection, Pool, Purpose};

/// Minimum time between two surveys, however many calls are waiting.
const INTERVAL: Duration = Duration::from_secs(1);

/// Time after which a member that answers no call counts as gone.
const PATIENCE: Duration = Duration::from_secs(2);

/// Results of the last survey. Its lock is never held together with another one.
#[derive(Clone, Default)]
pub(super) struct Survey {
    begun: Option<Instant>,
    /// Finding for each endpoint that was asked; `None` until it has answered.
    findings: BTreeMap<usize, Option<Reason>>,
}

impl Pool {
    /// Asks the usable endpoints for their status, in the background. The others have probers.
    ///
    /// The endpoint of a `silent` connection is asked over that, since its other ones may lead to other members.
    pub(crate) fn survey(&self, silent: Option<&Connection>) {
        let now = Instant::now();
        let usable: Vec<_> = self.health().usable().collect();
        {
            let mut survey = self.0.survey.lock();
            if survey.begun.is_some_and(|begun| now < begun + INTERVAL) {
                return;
            }
            *survey = Survey { begun: Some(now), findings: usable.iter().map(|&index| (index, None)).collect() };
        }
        for index in usable {
            let pool = self.clone();
            let silent = silent.filter(|connection| connection.index == index).cloned();
            self.spawn(async move {
                // The task keeps the pool alive, so it must not wait for long.
                let Ok(finding) = tokio::time::timeout(2 * PATIENCE, pool.ask(index, silent)).await else { return };
                pool.0.survey.lock().findings.insert(index, Some(finding.unwrap_or_else(|it| it.reason().clone())));
            });
        }
    }

    async fn ask(&self, index: usize, silent: Option<Connection>) -> Result<Reason, EndpointProblem> {
        let connection = match silent {
            Some(connection) => connection,
            None => self.0.open(index, Purpose::Call).await.map_err(|fault| EndpointProblem::of_opening(&fault))?,
        };
        let endpoint = &connection.endpoint;
        let asked = Instant::now();
        let finding = self.status(&connection, PATIENCE).await.and_then(|status| {
            let Some(status) = status else { return Ok(format!("{endpoint} answers")) };
            check_fitness(&status, endpoint)?;
            Ok(match status.errors.is_empty() {
                true => format!("{endpoint} answers and has a leader"),
                false => format!("{endpoint} answers, but reports: {}", status.errors.join(", ")),
            })
        });
        match &finding {
            // The status may be waiting behind other answers.
            Err(EndpointProblem::Unreachable(_)) if connection.state.progress.last() > Some(asked) => {}
            Err(problem) => self.failed(&connection, problem.clone()),
            Ok(_) => {}
        }
        finding.map(Reason::from)
    }

    /// Describes each endpoint of which something is known, for a call that was sent at this time.
    pub(crate) fn findings(&self, sent: Instant) -> Option<Reason> {
        let Survey { begun, mut findings } = self.0.survey.lock().clone();
        if begun.is_none_or(|begun| begun + INTERVAL < sent) {
            findings.clear();
        }
        let endpoints = self.endpoints();
        let health = self.health();
        summary(endpoints.into_iter().filter_map(|(index, endpoint)| {
            let finding = match findings.remove(&index) {
                Some(finding) => finding.unwrap_or_else(|| format!("{endpoint} does not answer").into()),
                None => health.problem(index)?.0.reason().clone(),
            };
            Some((endpoint, finding))
        }))
    }
}

/// Joins the findings of endpoints, and keeps the first cause.
pub(super) fn summary(findings: impl Iterator<Item = (Endpoint, Reason)>) -> Option<Reason> {
    let named = |(endpoint, finding): (Endpoint, Reason)| match finding.as_str().contains(endpoint.as_str()) {
        true => finding,
        false => finding.context(endpoint),
    };
    let findings: Vec<_> = findings.map(named).collect();
    let text = findings.iter().map(Reason::as_str).collect::<Vec<_>>().join("; ");
    let caused = findings.iter().find(|finding| std::error::Error::source(*finding).is_some());
    Some(caused.or(findings.first())?.clone().worded(text))
}
