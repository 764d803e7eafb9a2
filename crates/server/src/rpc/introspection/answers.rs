//! Collects the figures of this member, for its own clients and for the other members.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use stentor_node::{FairThreads, Leases, Local, MAX_ASK_BYTES};
use stentor_proto::EtcdError;
use stentor_proto::introspectionpb::{Coverage, CoveredMember, MemberDetails, WatchersResponse};
use stentor_proto::peerpb::question::About;
use stentor_proto::peerpb::{LeaseTimes, Question, WatchedRanges};
use stentor_watch::Hub;
use tonic::Status;

use super::watchers;
use crate::prefixes;
use crate::rpc::diagnostics::Diagnostics;
use crate::watchers::{Query, survey};

/// Size in bytes to which answers are shortened. The rest is for the flag that says so.
const MAX_ANSWER_BYTES: usize = MAX_ASK_BYTES - 64;

/// Source of the answers of this member.
pub(super) struct Answers {
    pub(super) local: Arc<Local>,
    pub(super) leases: Arc<Leases>,
    pub(super) hub: Arc<Hub>,
    pub(super) diagnostics: Arc<Diagnostics>,
    /// Serializes surveys, which need processor time and memory, and diagnostics, which read files.
    pub(super) surveys: FairThreads,
}

impl Answers {
    pub(super) async fn watchers(&self, query: &Query) -> Result<WatchersResponse, EtcdError> {
        let now_unix_ms = (self.local.environment.wall_unix_ms)();
        let (hub, query) = (self.hub.clone(), query.clone());
        let survey =
            self.surveys.run(self.local.environment.workers, move || survey(&*hub, &query, now_unix_ms)).await?;
        let header = Some(self.local.header(survey.revision));
        Ok(WatchersResponse { header, now_unix_ms, ..watchers::response(survey, self.local.identity.member_id) })
    }

    pub(super) async fn watched(&self, prefix: Bytes) -> Result<WatchedRanges, EtcdError> {
        let (local, hub) = (self.local.clone(), self.hub.clone());
        self.surveys.run(self.local.environment.workers, move || prefixes::watched(&local, &*hub, &prefix)).await
    }

    pub(super) async fn details(&self) -> Result<MemberDetails, EtcdError> {
        let diagnostics = self.diagnostics.clone();
        self.surveys.run(self.local.environment.workers, move || diagnostics.details()).await
    }

    /// Answers an encoded [`Question`] with at most [`MAX_ASK_BYTES`].
    pub(super) async fn answer(&self, question: Bytes) -> Result<Bytes, Status> {
        let about = Question::decode(question).ok().and_then(|question| question.about);
        let answer = match about.ok_or_else(|| Status::unimplemented("its version doesn't know this question"))? {
            About::Watchers(request) => {
                let query = watchers::query(&request)?;
                let mut response = self.watchers(&query).await?;
                while response.encoded_len() > MAX_ANSWER_BYTES {
                    let rows = if query.streams_only { response.streams.len() } else { response.watchers.len() };
                    watchers::keep_slowest(&mut response, &query, rows * 3 / 4);
                    let members = vec![CoveredMember { truncated: true, ..CoveredMember::default() }];
                    response.coverage = Some(Coverage { members, is_relay: false });
                }
                response.encode_to_vec()
            }
            About::WatchedPrefix(prefix) => {
                let mut watched = self.watched(prefix).await?;
                while watched.encoded_len() > MAX_ANSWER_BYTES {
                    let omitted = watched.ranges.split_off(watched.ranges.len() * 3 / 4);
                    watched.others += omitted.iter().map(|range| range.watchers).sum::<u64>();
                    watched.truncated = true;
                }
                watched.encode_to_vec()
            }
            About::Details(_) => self.details().await?.encode_to_vec(),
            About::LeaseTimes(leases) => {
                let times = self.leases.times_left_here(&leases.ids).await?;
                // Rounded up, since zero means that the lease has expired.
                let remaining_ms = times.iter().map(|left| left.as_nanos().div_ceil(1_000_000) as u64).collect();
                LeaseTimes { remaining_ms }.encode_to_vec()
            }
        };
        Ok(answer.into())
    }
}
