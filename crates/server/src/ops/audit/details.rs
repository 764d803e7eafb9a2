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
    DeleteRangeRequest, DeleteRangeResponse, DowngradeRequest, HashKvRequest, LeaseGrantRequest,
    LeaseGrantResponse, LeaseKeepAliveRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
    MemberAddRequest, MemberAddResponse, MemberPromoteRequest, MemberRemoveRequest,
    MemberUpdateRequest, MoveLeaderRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    TxnResponse,
};
use stentor_proto::freezepb::FreezeRequest;
use stentor_proto::grpc::{Audit, GrpcMethod, framing};
use stentor_proto::historypb::{
    BrowseRequest, ChangesRequest, DiffRequest, RangeAtRequest, SearchRequest, VersionsRequest,
};
use stentor_proto::introspectionpb::ReadAccessRequest;
use stentor_proto::v3electionpb::{CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest};
use stentor_proto::v3lockpb::{LockRequest, UnlockRequest};

use super::entry::{AuditEntry, AuditOutcome};
use super::line::AuditLine;
use super::response::ResponseStart;
use crate::config::AuditConfig;

/// Selects what to record.
#[derive(Debug)]
pub(super) struct AuditSelection {
    reads: bool,
    /// Ranges of the keys to record; none for all keys.
    prefixes: Vec<KeyInterval>,
}

impl AuditSelection {
    pub(super) fn new(config: &AuditConfig) -> AuditSelection {
        AuditSelection {
            reads: config.reads,
            prefixes: config
                .prefixes
                .iter()
                .cloned()
                .map(KeyInterval::prefix)
                .collect(),
        }
    }

    /// Returns whether successful calls of a method may be recorded. Refused calls are recorded regardless.
    pub(super) fn has_method(&self, method: &GrpcMethod) -> bool {
        method.audit == Audit::Always || (method.audit == Audit::Reads && self.reads)
    }

    /// Returns the details of a call, or `None` if the call isn't selected for the log.
    pub(super) fn details(&self, entry: &AuditEntry) -> Option<Details> {
        let response = match &entry.outcome {
            AuditOutcome::Succeeded(response) => Some(response),
            AuditOutcome::Failed(..) | AuditOutcome::Interrupted => None,
        };
        let mut details = Details::of(entry.method.name, entry.request.clone(), response);
        if entry.is_refused() {
            return Some(details);
        }

        let is_selected = if details.operations.is_empty() {
            self.reads || !details.only_reads
        } else {
            details
                .operations
                .retain(|(access, range)| self.has_operation(*access, range));
            !details.operations.is_empty()
        };
        is_selected.then_some(details)
    }

    fn has_operation(&self, access: AuditedAccess, range: &KeyInterval) -> bool {
        let has_prefix =
            self.prefixes.is_empty() || self.prefixes.iter().any(|prefix| prefix.overlaps(range));
        has_prefix && (self.reads || access.is_write())
    }
}

/// Kind of access to a range of keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AuditedAccess {
    Put,
    Delete,
    Read,
    Watch,
}

impl AuditedAccess {
    fn is_write(self) -> bool {
        matches!(self, AuditedAccess::Put | AuditedAccess::Delete)
    }
}

/// Details of a request.
#[derive(Debug, Default)]
pub(super) struct Details {
    /// Accessed keys. In a transaction, those of the branch that was executed, if it is known.
    operations: Vec<(AuditedAccess, KeyInterval)>,
    /// True if the request changes nothing, although other requests of its method do.
    pub(super) only_reads: bool,
    /// The fields of the line other than keys, such as a lease or a user name.
    fields: AuditLine<'static>,
}

impl Details {
    /// Decodes a framed request. `response` is the beginning of the response, if the call succeeded. A malformed
    /// request has no details.
    fn of(method: &str, request: Bytes, response: Option<&ResponseStart>) -> Details {
        let mut details = Details::default();
        if details.read(method, request, response).is_some() {
            return details;
        }

        // Services reject malformed requests, but a relay forwards them, and its source may accept them.
        let mut details = Details::default();
        if response.is_some() {
            details.fields.flag("unreadable", true);
        }
        details
    }

    /// Adds the details of the first message in `request`. Returns `None` if the message is malformed.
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
            // Keys.
            "Watch" => {
                // The entry of a watcher holds its keys as a `RangeRequest`.
                let RangeRequest { key, range_end, .. } = decode!(RangeRequest);
                self.range(AuditedAccess::Watch, key, range_end);
            }
            "Range" | "RangeStream" => {
                let request = decode!(RangeRequest);
                self.range(AuditedAccess::Read, request.key, request.range_end);
                if request.revision > 0 {
                    self.revision(request.revision);
                }
            }
            "Put" => {
                let PutRequest { key, lease, .. } = decode!(PutRequest);
                self.key(AuditedAccess::Put, key);
                self.lease(lease);
            }
            "DeleteRange" => {
                let DeleteRangeRequest { key, range_end, .. } = decode!(DeleteRangeRequest);
                self.range(AuditedAccess::Delete, key, range_end);
                if let Some(response) = response {
                    let DeleteRangeResponse { deleted, .. } = response.decode();
                    self.fields.number("deleted", deleted);
                }
            }
            "Txn" => {
                let succeeded = response.map(|response| response.decode::<TxnResponse>().succeeded);
                self.txn(decode!(TxnRequest), succeeded);
                self.only_reads = !self.operations.iter().any(|(access, _)| access.is_write());
                if let Some(succeeded) = succeeded {
                    self.fields.flag("succeeded", succeeded);
                }
            }
            "Compact" => self.revision(decode!(CompactionRequest).revision),
            "HashKV" => self.revision(decode!(HashKvRequest).revision),

            // Locks and elections.
            "Lock" => {
                let LockRequest { name, lease } = decode!(LockRequest);
                self.queue(AuditedAccess::Put, &name);
                self.lease(lease);
            }
            "Unlock" => self.key(AuditedAccess::Delete, decode!(UnlockRequest).key),
            "Campaign" => {
                let CampaignRequest { name, lease, .. } = decode!(CampaignRequest);
                self.queue(AuditedAccess::Put, &name);
                self.lease(lease);
            }
            "Proclaim" => self.key(AuditedAccess::Put, decode!(ProclaimRequest).leader?.key),
            "Resign" => self.key(AuditedAccess::Delete, decode!(ResignRequest).leader?.key),
            "Leader" | "Observe" => self.queue(AuditedAccess::Read, &decode!(LeaderRequest).name),

            // Leases.
            "LeaseGrant" => self.lease_grant(decode!(LeaseGrantRequest), response),
            // Name the lease only if no further message follows. Among several renewals, it is unknown which one was
            // refused.
            "LeaseKeepAlive" if request.is_empty() => self.lease(decode!(LeaseKeepAliveRequest).id),
            "LeaseRevoke" => self.lease(decode!(LeaseRevokeRequest).id),
            "LeaseTimeToLive" => self.lease(decode!(LeaseTimeToLiveRequest).id),

            // History.
            "Versions" => self.key(AuditedAccess::Read, decode!(VersionsRequest).key),
            "RangeAt" => {
                let RangeAtRequest { key, range_end, .. } = decode!(RangeAtRequest);
                self.range(AuditedAccess::Read, key, range_end);
            }
            "Diff" => {
                let DiffRequest { key, range_end, .. } = decode!(DiffRequest);
                self.range(AuditedAccess::Read, key, range_end);
            }
            "Changes" => {
                let ChangesRequest { key, range_end, .. } = decode!(ChangesRequest);
                self.range(AuditedAccess::Read, key, range_end);
            }
            "Search" => {
                let SearchRequest { key, range_end, .. } = decode!(SearchRequest);
                self.range(AuditedAccess::Read, key, range_end);
            }
            "Browse" => self.prefix(AuditedAccess::Read, decode!(BrowseRequest).prefix),

            // Members and maintenance.
            "MemberAdd" => self.member_add(decode!(MemberAddRequest), response),
            "MemberUpdate" => {
                let MemberUpdateRequest { id, peer_ur_ls } = decode!(MemberUpdateRequest);
                self.member(id);
                self.fields.texts("peer_urls", peer_ur_ls);
            }
            "MemberRemove" => self.member(decode!(MemberRemoveRequest).id),
            "MemberPromote" => self.member(decode!(MemberPromoteRequest).id),
            "MoveLeader" => self.member(decode!(MoveLeaderRequest).target_id),
            "Alarm" => {
                let request = decode!(AlarmRequest);
                self.only_reads = request.action() == AlarmAction::Get;
                self.variant("action", request.action().as_str_name());
                self.variant("alarm", request.alarm().as_str_name());
                self.member(request.member_id);
            }
            "Freeze" => self.variant("action", decode!(FreezeRequest).action().as_str_name()),
            "Downgrade" => {
                let request = decode!(DowngradeRequest);
                self.only_reads = request.action() == DowngradeAction::Validate;
                self.variant("action", request.action().as_str_name());
                self.fields.text("version", request.version);
            }

            // Users and roles.
            "Authenticate" => self.account(decode!(AuthenticateRequest).name),
            // This call only checks permissions, so its ranges aren't recorded as reads.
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
                self.fields.text("role", role);
            }
            "UserRevokeRole" => {
                let AuthUserRevokeRoleRequest { name, role } = decode!(AuthUserRevokeRoleRequest);
                self.account(name);
                self.fields.text("role", role);
            }
            "RoleAdd" => self.fields.text("role", decode!(AuthRoleAddRequest).name),
            "RoleGet" => self.fields.text("role", decode!(AuthRoleGetRequest).role),
            "RoleDelete" => self
                .fields
                .text("role", decode!(AuthRoleDeleteRequest).role),
            "RoleGrantPermission" => {
                let request = decode!(AuthRoleGrantPermissionRequest);
                let permission = request.perm?;
                self.fields.text("role", request.name);
                self.variant("permission", permission.perm_type().as_str_name());
                self.permission_keys(permission.key, permission.range_end);
            }
            "RoleRevokePermission" => {
                let request = decode!(AuthRoleRevokePermissionRequest);
                self.fields.text("role", request.role);
                self.permission_keys(request.key, request.range_end);
            }

            // The requests of all other methods have nothing to record.
            _ => {}
        }
        Some(())
    }

    /// Adds the details to a line.
    pub(super) fn describe(self, line: &mut AuditLine<'_>) {
        for (name, access) in [
            ("put", AuditedAccess::Put),
            ("delete", AuditedAccess::Delete),
            ("read", AuditedAccess::Read),
            ("watch", AuditedAccess::Watch),
        ] {
            let ranges = self.operations.iter().filter(|(found, _)| *found == access);
            line.keys(name, ranges.map(|(_, range)| range));
        }

        line.append(self.fields);
    }

    fn key(&mut self, access: AuditedAccess, key: Bytes) {
        self.operations.push((access, KeyInterval::key(key)));
    }

    fn range(&mut self, access: AuditedAccess, key: Bytes, range_end: Bytes) {
        self.operations
            .push((access, KeyInterval::from_wire(key, range_end)));
    }

    fn prefix(&mut self, access: AuditedAccess, prefix: Bytes) {
        self.operations.push((access, KeyInterval::prefix(prefix)));
    }

    /// Adds the prefix `NAME/`, which holds the queue of a lock or an election.
    fn queue(&mut self, access: AuditedAccess, name: &[u8]) {
        self.prefix(access, [name, b"/"].concat().into());
    }

    /// Adds the operations of a transaction. If `succeeded` is known, only the executed branch is added.
    fn txn(&mut self, request: TxnRequest, succeeded: Option<bool>) {
        for compare in request.compare {
            self.range(AuditedAccess::Read, compare.key, compare.range_end);
        }

        match succeeded {
            Some(true) => self.branch(request.success),
            Some(false) => self.branch(request.failure),
            None => {
                self.branch(request.success);
                self.branch(request.failure);
            }
        }
    }

    fn branch(&mut self, operations: Vec<RequestOp>) {
        for request in operations.into_iter().filter_map(|op| op.request) {
            match request {
                Request::RequestRange(range) => {
                    self.range(AuditedAccess::Read, range.key, range.range_end)
                }
                Request::RequestPut(put) => self.key(AuditedAccess::Put, put.key),
                Request::RequestDeleteRange(delete) => {
                    self.range(AuditedAccess::Delete, delete.key, delete.range_end)
                }
                Request::RequestTxn(nested) => self.txn(nested, None),
            }
        }
    }

    fn lease_grant(&mut self, request: LeaseGrantRequest, response: Option<&ResponseStart>) {
        // The server chooses the id if the request has none.
        match response.map(ResponseStart::decode) {
            Some(LeaseGrantResponse { id, .. }) if id != 0 => self.lease(id),
            _ => self.lease(request.id),
        }
        self.fields.number("ttl", request.ttl);
    }

    fn member_add(&mut self, request: MemberAddRequest, response: Option<&ResponseStart>) {
        if let Some(response) = response
            && let Some(member) = response.decode::<MemberAddResponse>().member
        {
            self.member(member.id);
        }
        self.fields.texts("peer_urls", request.peer_ur_ls);
        self.fields.flag("learner", request.is_learner);
    }

    fn member(&mut self, id: u64) {
        self.fields.id("member", id);
    }

    /// Adds the value of an enum, given by its name in the protocol.
    fn variant(&mut self, field: &'static str, name: &str) {
        self.fields.text(field, name.to_ascii_lowercase());
    }

    fn permission_keys(&mut self, key: Bytes, range_end: Bytes) {
        let keys = KeyInterval::from_wire(key, range_end);
        self.fields.keys("keys", [&keys]);
    }

    fn lease(&mut self, id: i64) {
        if id != 0 {
            self.fields.id("lease", id as u64);
        }
    }

    /// Adds the revision that the request asks for.
    fn revision(&mut self, revision: i64) {
        self.fields.number("requested_revision", revision);
    }

    /// Adds the user that the request is about.
    fn account(&mut self, name: String) {
        self.fields.text("account", name);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use stentor_proto::authpb::{Permission, permission};
    use stentor_proto::etcdserverpb::{Compare, Member, request_op};
    use stentor_proto::v3electionpb::LeaderKey;

    use super::*;

    /// Encodes a message with its gRPC frame.
    fn framed(message: &impl Message) -> Vec<u8> {
        let message = message.encode_to_vec();
        [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat()
    }

    fn described(method: &str, request: &impl Message, response: Option<&ResponseStart>) -> Value {
        let details = Details::of(method, framed(request).into(), response);
        let mut line = AuditLine::default();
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
