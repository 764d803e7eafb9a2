//! Collects the figures of this member, for its own clients and for the other members.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use stentor_node::{FairThreads, Leases, LocalState, MAX_ASK_BYTES};
use stentor_proto::EtcdError;
use stentor_proto::introspectionpb::{Coverage, CoveredMember, WatchersResponse};
use stentor_proto::peerpb::question::About;
use stentor_proto::peerpb::{LeaseTimes, Question, WatchedRanges};
use stentor_watch::engine::Hub;
use tonic::Status;

use crate::api::grpc::diagnostics::Diagnostics;
use crate::ops::prefix_usage;
use crate::ops::watchers::{Query, survey};

/// Size in bytes to which responses are shortened. This leaves room for the flag `truncated`.
const MAX_RESPONSE_BYTES: usize = MAX_ASK_BYTES - 64;

/// Reports on this member.
pub(super) struct Reporter {
    pub(super) local: Arc<LocalState>,
    pub(super) leases: Arc<Leases>,
    pub(super) hub: Arc<Hub>,
    pub(super) diagnostics: Diagnostics,
    /// Serializes surveys, which need processor time and memory, and diagnostics, which read files.
    pub(super) surveys: FairThreads,
}

impl Reporter {
    /// Runs `work` on the thread for surveys.
    pub(super) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Reporter) -> T + Send + 'static,
    ) -> Result<T, EtcdError> {
        let own = self.clone();
        self.surveys
            .run(self.local.environment.workers, move || work(&own))
            .await
    }

    pub(super) async fn watchers(
        self: &Arc<Self>,
        query: Query,
    ) -> Result<WatchersResponse, EtcdError> {
        let now_unix_ms = (self.local.environment.wall_unix_ms)();
        let (response, revision) = self
            .run(move |own| survey(&*own.hub, &query, now_unix_ms, own.local.identity.member_id))
            .await?;
        Ok(WatchersResponse {
            header: Some(self.local.header(revision)),
            ..response
        })
    }

    pub(super) async fn watched(
        self: &Arc<Self>,
        prefix: Bytes,
    ) -> Result<WatchedRanges, EtcdError> {
        self.run(move |own| prefix_usage::watched(&own.local, &own.hub, &prefix))
            .await
    }

    /// Responds to an encoded [`Question`] with at most [`MAX_ASK_BYTES`].
    pub(super) async fn respond(self: &Arc<Self>, question: Bytes) -> Result<Bytes, Status> {
        let about = Question::decode(question)
            .ok()
            .and_then(|question| question.about);
        let encoded = match about
            .ok_or_else(|| Status::unimplemented("its version doesn't know this question"))?
        {
            About::Watchers(request) => {
                let query = Query::new(&request)?;
                let mut response = self.watchers(query.clone()).await?;
                while response.encoded_len() > MAX_RESPONSE_BYTES {
                    let rows = if query.streams_only {
                        response.streams.len()
                    } else {
                        response.watchers.len()
                    };
                    query.keep_slowest(&mut response, rows * 3 / 4);
                    let members = vec![CoveredMember {
                        truncated: true,
                        ..CoveredMember::default()
                    }];
                    response.coverage = Some(Coverage {
                        members,
                        is_relay: false,
                    });
                }
                response.encode_to_vec()
            }
            About::WatchedPrefix(prefix) => {
                let mut watched = self.watched(prefix).await?;
                while watched.encoded_len() > MAX_RESPONSE_BYTES {
                    let omitted = watched.ranges.split_off(watched.ranges.len() * 3 / 4);
                    watched.others += omitted.iter().map(|range| range.watchers).sum::<u64>();
                    watched.truncated = true;
                }
                watched.encode_to_vec()
            }
            About::Details(_) => self
                .run(|own| own.diagnostics.details())
                .await?
                .encode_to_vec(),
            About::LeaseTimes(leases) => {
                let times = self.leases.times_left_here(&leases.ids).await?;
                // Rounded up, since zero means that the lease has expired.
                let remaining_ms = times
                    .iter()
                    .map(|left| left.as_nanos().div_ceil(1_000_000) as u64)
                    .collect();
                LeaseTimes { remaining_ms }.encode_to_vec()
            }
        };
        Ok(encoded.into())
    }
}
