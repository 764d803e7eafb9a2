//! Calls about a single member, and alarms.

use std::sync::Arc;

use stentor_conventions::debug_fields;
use stentor_proto::etcdserverpb::alarm_request::AlarmAction;
use stentor_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, DefragmentRequest, HashKvRequest, MoveLeaderRequest,
    StatusRequest, StatusResponse,
};

use crate::cluster::MemberId;
use crate::keyspace::revision;
use crate::transport::{Core, Purpose, RetryRule, Unary};
use crate::{Client, Endpoint, Result, Revision};

/// Single member of a cluster, for calls about it; see [`Client::member`]. Clones share its connections.
///
/// Calls go to this member only and are retried within the call timeout. For long-running calls, that timeout limits
/// the time to reach the member.
#[derive(Clone)]
pub struct Member {
    pub(super) core: Arc<Core>,
    endpoint: Endpoint,
}

/// Status of a member; see [`Member::status`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberStatus {
    /// Id of the cluster.
    pub cluster: u64,
    /// Id of the member.
    pub member: MemberId,
    /// Version of etcd with which the server is compatible.
    pub version: String,
    /// Version of the storage format, if reported.
    pub storage_version: Option<String>,
    /// Current revision of the store.
    pub revision: Revision,
    /// Size of the database in bytes.
    pub db_size: u64,
    /// Bytes of the database that are in use; [`defragment`](Member::defragment) releases the rest.
    pub db_size_in_use: u64,
    /// Maximum size of the database in bytes, if reported.
    pub db_size_quota: Option<u64>,
    /// Id of the leader, if there is one.
    pub leader: Option<MemberId>,
    /// Raft term.
    pub raft_term: u64,
    /// Index of the last committed log entry.
    pub raft_index: u64,
    /// Index of the last applied log entry.
    pub raft_applied_index: u64,
    /// True for a learner, which has no vote and serves few requests.
    pub is_learner: bool,
    /// Problems, such as alarms or a missing leader.
    pub errors: Vec<String>,
    /// Version to which the cluster is being downgraded.
    pub downgrading_to: Option<String>,
}

/// Hash of all keys at a revision; see [`Member::hash_kv`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HashKv {
    /// Hash of all keys and their history since the compaction.
    pub hash: u32,
    /// Revision of the hash.
    pub revision: Revision,
    /// Revision of the last compaction. Hashes for different compactions can't be compared.
    pub compacted: Option<Revision>,
}

/// Problem that requires an operator's attention.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Alarm {
    /// Member that raised the alarm.
    pub member: MemberId,
    /// Kind of the problem.
    pub kind: AlarmKind,
}

/// Kind of an [`Alarm`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum AlarmKind {
    /// The store is out of space.
    NoSpace,
    /// The data of the members differs.
    Corrupt,
    /// Unknown to this version of the library.
    Unknown(i32),
}

impl Client {
    /// Returns a handle for a single member, by its address, which doesn't have to be one of this client's endpoints.
    /// It connects on first use, over separate connections, and uses this client's token, which is fetched from this
    /// client's endpoints.
    ///
    /// # Errors
    /// Returns [`InvalidEndpoint`](crate::ErrorKind::InvalidEndpoint) for an invalid address.
    pub fn member(&self, endpoint: &str) -> Result<Member> {
        let endpoint = Endpoint::parse(endpoint)?;
        Ok(Member {
            core: Arc::new(self.core.for_endpoint(&endpoint)),
            endpoint,
        })
    }

    /// Returns the alarms of all members.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// use stentor_client::admin::AlarmKind;
    ///
    /// for alarm in client.alarm_list().await? {
    ///     println!("{:?} on member {}", alarm.kind, alarm.member);
    ///     if alarm.kind == AlarmKind::NoSpace {
    ///         // After space was freed, by compaction and defragmentation.
    ///         client.alarm_disarm(alarm).await?;
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns the errors of a read; see [`Get`](crate::request::Get).
    ///
    /// # Cancel safety
    /// Dropping the future cancels the request, which has no side effects.
    pub async fn alarm_list(&self) -> Result<Vec<Alarm>> {
        self.alarm(AlarmRequest {
            action: AlarmAction::Get as i32,
            ..AlarmRequest::default()
        })
        .await
    }

    /// Disarms an alarm, so that the writes it blocked are accepted again. If its cause persists, it is raised again.
    /// Returns the disarmed alarms.
    ///
    /// # Errors
    /// Returns the errors of a read; see [`Get`](crate::request::Get). The call is retried if no response arrives.
    ///
    /// # Cancel safety
    /// If the future is dropped, the alarm may or may not have been disarmed.
    pub async fn alarm_disarm(&self, alarm: Alarm) -> Result<Vec<Alarm>> {
        let request = AlarmRequest {
            action: AlarmAction::Deactivate as i32,
            member_id: alarm.member.get(),
            alarm: alarm.kind.to_wire(),
        };
        self.alarm(request).await
    }

    async fn alarm(&self, request: AlarmRequest) -> Result<Vec<Alarm>> {
        let response = self.read(request).await?;
        Ok(response.alarms.into_iter().map(Alarm::from_wire).collect())
    }
}

impl Member {
    /// Returns the address of the member.
    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// Returns the version, size, leader and log position of the member.
    ///
    /// # Errors
    /// Returns [`Unavailable`](crate::ErrorKind::Unavailable) if it did not respond in time.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the request, which has no side effects.
    pub async fn status(&self) -> Result<MemberStatus> {
        let response = self
            .core
            .call(Purpose::Call, RetryRule::Always, StatusRequest {})
            .await?
            .response;
        Ok(MemberStatus::from_wire(response))
    }

    /// Returns a hash of the member's keys at a revision; [`Revision::ZERO`] for the latest. Members with equal history
    /// and compaction have equal hashes. The member reads its whole store, which can take a long time.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// let revision = client.member("10.0.0.1:2379")?.status().await?.revision;
    /// let one = client.member("10.0.0.1:2379")?.hash_kv(revision).await?;
    /// let other = client.member("10.0.0.2:2379")?.hash_kv(revision).await?;
    /// assert!(one.compacted != other.compacted || one.hash == other.hash, "the data of the members differs");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns [`FutureRevision`](crate::ErrorKind::FutureRevision) or [`Compacted`](crate::ErrorKind::Compacted) if
    /// the revision can't be read, and the errors of a read.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the request, which has no side effects.
    pub async fn hash_kv(&self, at: Revision) -> Result<HashKv> {
        let request = HashKvRequest { revision: at.get() };
        let response = self.call_slow(RetryRule::Always, request).await?;

        Ok(HashKv {
            hash: response.hash,
            revision: revision(response.hash_revision),
            compacted: Revision::new(response.compact_revision).filter(|&at| at > Revision::ZERO),
        })
    }

    /// Returns the space of compacted history to the file system. There is no time limit, and etcd serves no other
    /// requests meanwhile.
    ///
    /// # Errors
    /// Returns [`Ambiguous`](crate::ErrorKind::Ambiguous) if the connection broke before the member responded. It may
    /// still be defragmenting.
    ///
    /// # Cancel safety
    /// If the future is dropped, the call may or may not have been applied.
    pub async fn defragment(&self) -> Result<()> {
        self.call_slow(RetryRule::IfNotApplied, DefragmentRequest {})
            .await
            .map(drop)
    }

    /// Transfers leadership from this member to another one.
    ///
    /// # Errors
    /// Returns [`Unavailable`](crate::ErrorKind::Unavailable) if it is not the leader,
    /// [`Ambiguous`](crate::ErrorKind::Ambiguous) if no response arrived.
    ///
    /// # Cancel safety
    /// If the future is dropped, the call may or may not have been applied.
    pub async fn move_leader(&self, to: MemberId) -> Result<()> {
        let request = MoveLeaderRequest {
            target_id: to.get(),
        };
        self.core.write(request).await.map(drop)
    }

    /// Runs a call whose work grows with the store. The call timeout limits only the time to reach the member.
    pub(super) async fn call_slow<Q: Unary>(
        &self,
        retry: RetryRule,
        request: Q,
    ) -> Result<Q::Response> {
        let timeouts = self.core.timeouts().only_for_sending();
        let call = self
            .core
            .call_within(timeouts, Purpose::Bulk, retry, request);
        Ok(call.await?.response)
    }
}

impl MemberStatus {
    fn from_wire(response: StatusResponse) -> MemberStatus {
        let header = response.header.unwrap_or_default();
        MemberStatus {
            cluster: header.cluster_id,
            member: MemberId::new(header.member_id),
            version: response.version,
            storage_version: Some(response.storage_version).filter(|version| !version.is_empty()),
            revision: revision(header.revision),
            db_size: size_from_wire(response.db_size),
            db_size_in_use: size_from_wire(response.db_size_in_use),
            db_size_quota: Some(size_from_wire(response.db_size_quota)).filter(|&quota| quota > 0),
            leader: (response.leader != 0).then_some(MemberId::new(response.leader)),
            raft_term: response.raft_term,
            raft_index: response.raft_index,
            raft_applied_index: response.raft_applied_index,
            is_learner: response.is_learner,
            errors: response.errors,
            downgrading_to: match response.downgrade_info {
                Some(downgrade) if downgrade.enabled => Some(downgrade.target_version),
                _ => None,
            },
        }
    }
}

/// Converts a size of the protocol, in which it is signed.
fn size_from_wire(bytes: i64) -> u64 {
    u64::try_from(bytes).unwrap_or(0)
}

impl Alarm {
    fn from_wire(alarm: AlarmMember) -> Alarm {
        let kind = match AlarmType::try_from(alarm.alarm) {
            Ok(AlarmType::Nospace) => AlarmKind::NoSpace,
            Ok(AlarmType::Corrupt) => AlarmKind::Corrupt,
            Ok(AlarmType::None) | Err(_) => AlarmKind::Unknown(alarm.alarm),
        };
        Alarm {
            member: MemberId::new(alarm.member_id),
            kind,
        }
    }
}

impl AlarmKind {
    fn to_wire(self) -> i32 {
        match self {
            AlarmKind::NoSpace => AlarmType::Nospace as i32,
            AlarmKind::Corrupt => AlarmType::Corrupt as i32,
            AlarmKind::Unknown(number) => number,
        }
    }
}

debug_fields!(Member { endpoint });
