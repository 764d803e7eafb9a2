//! Extracts what a request does. Only named fields are recorded, so that no value, password or token gets into the log.

use bytes::Bytes;
use prost::Message;
use stentor_proto::KeyInterval;
use stentor_proto::etcdserverpb::alarm_request::AlarmAction;
use stentor_proto::etcdserverpb::downgrade_request::DowngradeAction;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{
    AlarmRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest,
    AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
    AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGetRequest,
    AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest, AuthenticateRequest, CompactionRequest,
    DeleteRangeRequest, DowngradeRequest, HashKvRequest, LeaseGrantRequest, LeaseKeepAliveRequest,
    LeaseRevokeRequest, LeaseTimeToLiveRequest, MemberAddRequest, MemberPromoteRequest,
    MemberRemoveRequest, MemberUpdateRequest, MoveLeaderRequest, PutRequest, RangeRequest,
    TxnRequest,
};
use stentor_proto::grpc::{Audit, Method, framing};
use stentor_proto::historypb::{
    BrowseRequest, ChangesRequest, DiffRequest, RangeAtRequest, SearchRequest, VersionsRequest,
};
use stentor_proto::introspectionpb::ReadAccessRequest;
use stentor_proto::v3electionpb::{CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest};
use stentor_proto::v3lockpb::{LockRequest, UnlockRequest};

use super::entry::{Entry, Outcome, ResponseStart};
use super::line::Line;
use crate::config::AuditConfig;

/// Selects what to record.
#[derive(Debug)]
pub(super) struct Selection {
    reads: bool,
    /// Ranges of the keys to record; none for all keys.
    prefixes: Vec<KeyInterval>,
}

impl Selection {
    pub(super) fn new(config: &AuditConfig) -> Selection {
        Selection {
            reads: config.reads,
            prefixes: config
                .prefixes
                .iter()
                .cloned()
                .map(KeyInterval::prefix)
                .collect(),
        }
    }

    /// Returns whether calls of a method may be recorded although they are not refused.
    pub(super) fn has_method(&self, method: &Method) -> bool {
        method.audit == Audit::Always || (method.audit == Audit::Reads && self.reads)
    }

    /// Returns the details of a call that should be recorded.
    pub(super) fn details(&self, entry: &Entry) -> Option<Details> {
        let response = if let Outcome::Succeeded(response) = &entry.outcome {
            Some(response)
        } else {
            None
        };
        let mut details = Details::of(entry.method.name, entry.request.clone(), response);
        if entry.is_refused() {
            return Some(details);
        }
        let has_keys = !details.operations.is_empty();
        details.operations.retain(|(access, range)| {
            let has_prefix = self.prefixes.is_empty()
                || self.prefixes.iter().any(|prefix| prefix.overlaps(range));
            has_prefix && (self.reads || access.is_write())
        });
        let is_selected = if has_keys {
            !details.operations.is_empty()
        } else {
            self.reads || !details.only_reads
        };
        is_selected.then_some(details)
    }
}

/// Kind of access to a range of keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Access {
    Put,
    Delete,
    Read,
    Watch,
}

impl Access {
    fn is_write(self) -> bool {
        matches!(self, Access::Put | Access::Delete)
    }
}

/// Details of a request.
#[derive(Debug, Default)]
pub(super) struct Details {
    /// Accessed keys. In a transaction, those of the branch that was executed, if it is known.
    operations: Vec<(Access, KeyInterval)>,
    /// True if the request changes nothing, although other requests of its method do.
    pub(super) only_reads: bool,
    facts: Line<'static>,
}

impl Details {
    /// Decodes a framed request. `response` is the beginning of a successful response. A request that can't be decoded
    /// has no details: its service refuses it.
    fn of(method: &str, request: Bytes, response: Option<&ResponseStart>) -> Details {
        let mut details = Details::default();
        if details.read(method, request, response).is_none() {
            details = Details::default();
            // The source of a relay may be more tolerant.
            if response.is_some() {
                details.facts.flag("unreadable", true);
            }
        }
        details
    }

    fn read(
        &mut self,
        method: &str,
        mut request: Bytes,
        response: Option<&ResponseStart>,
    ) -> Option<()> {
        let message = framing::unframe(framing::split_first(&mut request)?);
        macro_rules! decode {
            ($message:ident) => {
                $message::decode(message).ok()?
            };
        }
        match method {
            // If several renewals have arrived together, it is unknown which one was refused.
            "LeaseKeepAlive" if request.is_empty() => self.lease(decode!(LeaseKeepAliveRequest).id),
            "Watch" => {
                let RangeRequest { key, range_end, .. } = decode!(RangeRequest);
                self.range(Access::Watch, key, range_end);
            }
            "Range" | "RangeStream" => {
                let RangeRequest {
                    key,
                    range_end,
                    revision,
                    ..
                } = decode!(RangeRequest);
                self.range(Access::Read, key, range_end);
                if revision > 0 {
                    self.revision(revision);
                }
            }
            "Put" => {
                let PutRequest { key, lease, .. } = decode!(PutRequest);
                self.key(Access::Put, key);
                self.lease(lease);
            }
            "DeleteRange" => {
                let DeleteRangeRequest { key, range_end, .. } = decode!(DeleteRangeRequest);
                self.range(Access::Delete, key, range_end);
                if let Some(response) = response {
                    self.facts
                        .number("deleted", response.message().number(2).unwrap_or(0) as i64);
                }
            }
            "Txn" => {
                let succeeded = response.map(|response| response.message().number(2) == Some(1));
                self.txn(decode!(TxnRequest), succeeded);
                self.only_reads = !self.operations.iter().any(|(access, _)| access.is_write());
                if let Some(succeeded) = succeeded {
                    self.facts.flag("succeeded", succeeded);
                }
            }
            "Compact" => self.revision(decode!(CompactionRequest).revision),
            "HashKV" => self.revision(decode!(HashKvRequest).revision),
            "Lock" => {
                let LockRequest { name, lease } = decode!(LockRequest);
                self.queue(Access::Put, &name);
                self.lease(lease);
            }
            "Unlock" => self.key(Access::Delete, decode!(UnlockRequest).key),
            "Campaign" => {
                let CampaignRequest { name, lease, .. } = decode!(CampaignRequest);
                self.queue(Access::Put, &name);
                self.lease(lease);
            }
            "Proclaim" => self.key(Access::Put, decode!(ProclaimRequest).leader?.key),
            "Resign" => self.key(Access::Delete, decode!(ResignRequest).leader?.key),
            "Leader" | "Observe" => self.queue(Access::Read, &decode!(LeaderRequest).name),
            "LeaseGrant" => {
                let LeaseGrantRequest { id, ttl } = decode!(LeaseGrantRequest);
                // The server chooses the id if the request has none.
                let granted = response.and_then(|response| response.message().number(2));
                self.lease(granted.map_or(id, |id| id as i64));
                self.facts.number("ttl", ttl);
            }
            "LeaseRevoke" => self.lease(decode!(LeaseRevokeRequest).id),
            "LeaseTimeToLive" => self.lease(decode!(LeaseTimeToLiveRequest).id),
            "Versions" => self.key(Access::Read, decode!(VersionsRequest).key),
            "RangeAt" => {
                let RangeAtRequest { key, range_end, .. } = decode!(RangeAtRequest);
                self.range(Access::Read, key, range_end);
            }
            "Diff" => {
                let DiffRequest { key, range_end, .. } = decode!(DiffRequest);
                self.range(Access::Read, key, range_end);
            }
            "Changes" => {
                let ChangesRequest { key, range_end, .. } = decode!(ChangesRequest);
                self.range(Access::Read, key, range_end);
            }
            "Search" => {
                let SearchRequest { key, range_end, .. } = decode!(SearchRequest);
                self.range(Access::Read, key, range_end);
            }
            "Browse" => self.operations.push((
                Access::Read,
                KeyInterval::prefix(decode!(BrowseRequest).prefix),
            )),
            "MemberAdd" => {
                let MemberAddRequest {
                    peer_ur_ls,
                    is_learner,
                } = decode!(MemberAddRequest);
                if let Some(id) =
                    response.and_then(|response| response.message().nested(2)?.number(1))
                {
                    self.facts.id("member", id);
                }
                self.facts.texts("peer_urls", peer_ur_ls);
                self.facts.flag("learner", is_learner);
            }
            "MemberUpdate" => {
                let MemberUpdateRequest { id, peer_ur_ls } = decode!(MemberUpdateRequest);
                self.facts.id("member", id);
                self.facts.texts("peer_urls", peer_ur_ls);
            }
            "MemberRemove" => self.facts.id("member", decode!(MemberRemoveRequest).id),
            "MemberPromote" => self.facts.id("member", decode!(MemberPromoteRequest).id),
            "MoveLeader" => self
                .facts
                .id("member", decode!(MoveLeaderRequest).target_id),
            "Alarm" => {
                let request = decode!(AlarmRequest);
                self.only_reads = request.action() == AlarmAction::Get;
                self.facts.text(
                    "action",
                    request.action().as_str_name().to_ascii_lowercase(),
                );
                self.facts
                    .text("alarm", request.alarm().as_str_name().to_ascii_lowercase());
                self.facts.id("member", request.member_id);
            }
            "Downgrade" => {
                let request = decode!(DowngradeRequest);
                self.only_reads = request.action() == DowngradeAction::Validate;
                self.facts.text(
                    "action",
                    request.action().as_str_name().to_ascii_lowercase(),
                );
                self.facts.text("version", request.version);
            }
            "Authenticate" => self.account(decode!(AuthenticateRequest).name),
            // The call reads none of the keys that it names.
            "ReadAccess" => {
                if let Some(account) = decode!(ReadAccessRequest).account {
                    self.account(account.name);
                }
            }
            "UserAdd" => self.account(decode!(AuthUserAddRequest).name),
            "UserGet" => self.account(decode!(AuthUserGetRequest).name),
            "UserDelete" => self.account(decode!(AuthUserDeleteRequest).name),
            "UserChangePassword" => self.account(decode!(AuthUserChangePasswordRequest).name),
            "UserGrantRole" => {
                let AuthUserGrantRoleRequest { user, role } = decode!(AuthUserGrantRoleRequest);
                self.account(user);
                self.facts.text("role", role);
            }
            "UserRevokeRole" => {
                let AuthUserRevokeRoleRequest { name, role } = decode!(AuthUserRevokeRoleRequest);
                self.account(name);
                self.facts.text("role", role);
            }
            "RoleAdd" => self.facts.text("role", decode!(AuthRoleAddRequest).name),
            "RoleGet" => self.facts.text("role", decode!(AuthRoleGetRequest).role),
            "RoleDelete" => self.facts.text("role", decode!(AuthRoleDeleteRequest).role),
            "RoleGrantPermission" => {
                let AuthRoleGrantPermissionRequest { name, perm } =
                    decode!(AuthRoleGrantPermissionRequest);
                let permission = perm?;
                self.facts.text("role", name);
                let kind = permission.perm_type().as_str_name().to_ascii_lowercase();
                self.facts.text("permission", kind);
                self.facts.keys(
                    "keys",
                    &[KeyInterval::from_wire(permission.key, permission.range_end)],
                );
            }
            "RoleRevokePermission" => {
                let request = decode!(AuthRoleRevokePermissionRequest);
                self.facts.text("role", request.role);
                self.facts.keys(
                    "keys",
                    &[KeyInterval::from_wire(request.key, request.range_end)],
                );
            }
            // The requests of all other methods have nothing to record.
            _ => {}
        }
        Some(())
    }

    /// Adds the details to a line.
    pub(super) fn describe(self, line: &mut Line<'_>) {
        for (name, access) in [
            ("put", Access::Put),
            ("delete", Access::Delete),
            ("read", Access::Read),
            ("watch", Access::Watch),
        ] {
            let ranges = self.operations.iter().filter(|(found, _)| *found == access);
            line.keys(name, ranges.map(|(_, range)| range));
        }
        line.append(self.facts);
    }

    fn key(&mut self, access: Access, key: Bytes) {
        self.operations.push((access, KeyInterval::key(key)));
    }

    fn range(&mut self, access: Access, key: Bytes, range_end: Bytes) {
        self.operations
            .push((access, KeyInterval::from_wire(key, range_end)));
    }

    /// Adds the keys of all clients that wait for a lock or an election.
    fn queue(&mut self, access: Access, name: &[u8]) {
        self.operations
            .push((access, KeyInterval::prefix([name, b"/"].concat())));
    }

    /// Adds the operations of a transaction. If `succeeded` is known, only the executed branch is added.
    fn txn(&mut self, request: TxnRequest, succeeded: Option<bool>) {
        for compare in request.compare {
            self.range(Access::Read, compare.key, compare.range_end);
        }
        let success = request
            .success
            .into_iter()
            .filter(|_| succeeded != Some(false));
        let failure = request
            .failure
            .into_iter()
            .filter(|_| succeeded != Some(true));
        for request in success
            .chain(failure)
            .filter_map(|operation| operation.request)
        {
            match request {
                Request::RequestRange(range) => {
                    self.range(Access::Read, range.key, range.range_end)
                }
                Request::RequestPut(put) => self.key(Access::Put, put.key),
                Request::RequestDeleteRange(delete) => {
                    self.range(Access::Delete, delete.key, delete.range_end)
                }
                Request::RequestTxn(nested) => self.txn(nested, None),
            }
        }
    }

    fn lease(&mut self, id: i64) {
        if id != 0 {
            self.facts.id("lease", id as u64);
        }
    }

    /// Adds the revision that the request asks for.
    fn revision(&mut self, revision: i64) {
        self.facts.number("requested_revision", revision);
    }

    /// Adds the user that the request is about.
    fn account(&mut self, name: String) {
        self.facts.text("account", name);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use stentor_proto::authpb::{Permission, permission};
    use stentor_proto::etcdserverpb::{
        Compare, LeaseGrantResponse, Member, MemberAddResponse, RequestOp, TxnResponse, request_op,
    };
    use stentor_proto::v3electionpb::LeaderKey;

    use super::*;

    /// Encodes a message with its gRPC frame.
    fn framed(message: &impl Message) -> Vec<u8> {
        let message = message.encode_to_vec();
        [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat()
    }

    fn described(method: &str, request: &impl Message, response: Option<&ResponseStart>) -> Value {
        let details = Details::of(method, framed(request).into(), response);
        let mut line = Line::default();
        details.describe(&mut line);
        serde_json::from_slice(&line.encode()).unwrap()
    }

    fn start_of(response: &impl Message) -> ResponseStart {
        let mut start = ResponseStart::default();
        start.push(&framed(response));
        start
    }

    fn put(key: &'static str) -> RequestOp {
        let put = PutRequest {
            key: key.into(),
            value: "secret".into(),
            ..PutRequest::default()
        };
        RequestOp {
            request: Some(request_op::Request::RequestPut(put)),
        }
    }

    #[test]
    fn a_transaction_has_the_operations_of_its_branch() {
        let nested = TxnRequest {
            success: vec![put("c")],
            failure: vec![put("d")],
            ..TxnRequest::default()
        };
        let nested = RequestOp {
            request: Some(request_op::Request::RequestTxn(nested)),
        };
        let compare = vec![Compare {
            key: "x".into(),
            ..Compare::default()
        }];
        let request = TxnRequest {
            compare,
            success: vec![put("a")],
            failure: vec![put("b"), nested],
        };
        let puts =
            |response: Option<&ResponseStart>| described("Txn", &request, response)["put"].clone();
        let of = |succeeded| {
            start_of(&TxnResponse {
                header: Some(Default::default()),
                succeeded,
                responses: vec![],
            })
        };
        assert_eq!(puts(Some(&of(true))), json!([{"key": "a"}]));
        // The result of a nested transaction is unknown.
        assert_eq!(
            puts(Some(&of(false))),
            json!([{"key": "b"}, {"key": "c"}, {"key": "d"}])
        );
        assert_eq!(
            puts(None),
            json!([{"key": "a"}, {"key": "b"}, {"key": "c"}, {"key": "d"}])
        );
        let read = described("Txn", &request, None)["read"].clone();
        assert_eq!(read, json!([{"key": "x"}]));
    }

    #[test]
    fn ids_chosen_by_the_server_come_from_the_response() {
        let granted = start_of(&LeaseGrantResponse {
            header: None,
            id: 0xab,
            ttl: 9,
            error: String::new(),
        });
        let request = LeaseGrantRequest { ttl: 5, id: 0 };
        assert_eq!(
            described("LeaseGrant", &request, Some(&granted)),
            json!({"lease": "ab", "ttl": 5})
        );
        assert_eq!(described("LeaseGrant", &request, None), json!({"ttl": 5}));
        let member = Some(Member {
            id: 0xcd,
            ..Member::default()
        });
        let added = start_of(&MemberAddResponse {
            header: None,
            member,
            members: Vec::new(),
        });
        let request = MemberAddRequest {
            peer_ur_ls: vec!["http://a:1".to_owned()],
            is_learner: true,
        };
        let want = json!({"member": "cd", "peer_urls": ["http://a:1"], "learner": true});
        assert_eq!(described("MemberAdd", &request, Some(&added)), want);
    }

    #[test]
    fn changes_of_accounts_name_the_account_but_not_its_password() {
        let name = "alice".to_owned();
        let password = "secret".to_owned();
        let add = AuthUserAddRequest {
            name: name.clone(),
            password: password.clone(),
            ..Default::default()
        };
        assert_eq!(
            described("UserAdd", &add, None),
            json!({"account": "alice"})
        );
        let login = AuthenticateRequest {
            name: name.clone(),
            password: password.clone(),
        };
        assert_eq!(
            described("Authenticate", &login, None),
            json!({"account": "alice"})
        );
        let change = AuthUserChangePasswordRequest {
            name,
            password,
            ..Default::default()
        };
        assert_eq!(
            described("UserChangePassword", &change, None),
            json!({"account": "alice"})
        );
        let perm = Permission {
            perm_type: permission::Type::Write.into(),
            key: "a".into(),
            range_end: "b".into(),
        };
        let grant = AuthRoleGrantPermissionRequest {
            name: "app".to_owned(),
            perm: Some(perm),
        };
        let want = json!({"role": "app", "permission": "write", "keys": [{"prefix": "a"}]});
        assert_eq!(described("RoleGrantPermission", &grant, None), want);
    }

    #[test]
    fn locks_and_elections_are_operations_on_keys() {
        let lock = LockRequest {
            name: "jobs".into(),
            lease: 7,
        };
        assert_eq!(
            described("Lock", &lock, None),
            json!({"put": [{"prefix": "jobs/"}], "lease": "7"})
        );
        let campaign = CampaignRequest {
            name: "jobs".into(),
            lease: 7,
            value: "secret".into(),
        };
        assert_eq!(
            described("Campaign", &campaign, None),
            json!({"put": [{"prefix": "jobs/"}], "lease": "7"})
        );
        let leader = Some(LeaderKey {
            name: "jobs".into(),
            key: "jobs/7".into(),
            rev: 3,
            lease: 7,
        });
        let proclaim = ProclaimRequest {
            leader: leader.clone(),
            value: "secret".into(),
        };
        assert_eq!(
            described("Proclaim", &proclaim, None),
            json!({"put": [{"key": "jobs/7"}]})
        );
        assert_eq!(
            described("Resign", &ResignRequest { leader }, None),
            json!({"delete": [{"key": "jobs/7"}]})
        );
    }

    #[test]
    fn invalid_requests_have_no_details() {
        let invalid = Bytes::from_static(&[0, 0, 0, 0, 1, 0xff]);
        assert!(Details::of("Put", invalid, None).operations.is_empty());
        assert!(Details::of("Put", Bytes::new(), None).operations.is_empty());
    }
}
