//! A row of the table of methods, and the meaning of its columns.

/// A gRPC method with its rules.
#[derive(Debug)]
pub struct GrpcMethod {
    /// Full name of the service, such as `etcdserverpb.KV`.
    pub service: &'static str,
    /// Name of the method, such as `Range`.
    pub name: &'static str,
    /// Path of requests, such as `/etcdserverpb.KV/Range`.
    pub path: &'static str,
    /// Which sides send streams.
    pub kind: MethodKind,
    /// Who may call the method.
    pub access: MethodAccess,
    /// Which calls the audit log records.
    pub audit: Audit,
    /// Whether a learner serves the method.
    pub learner: Learner,
    /// How a relay handles the method.
    pub relay_handling: Handling,
    /// Paths of the JSON gateway below `/v3/`.
    pub json_paths: &'static [&'static str],
}

impl GrpcMethod {
    /// Returns whether a call waits for other clients, however long that takes.
    pub fn waits(&self) -> bool {
        self.relay_handling == Handling::WaitingWrite
    }
}

/// Streaming kind of a method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MethodKind {
    /// A single request and a single response.
    Unary,
    /// A stream of requests and a single response.
    ClientStream,
    /// A single request and a stream of responses.
    ServerStream,
    /// A stream of requests and a stream of responses.
    BidiStream,
}

impl MethodKind {
    /// Returns the value of the label `grpc_type` in metrics.
    pub fn label(self) -> &'static str {
        match self {
            MethodKind::Unary => "unary",
            MethodKind::ClientStream => "client_stream",
            MethodKind::ServerStream => "server_stream",
            MethodKind::BidiStream => "bidi_stream",
        }
    }

    /// Returns whether the client sends a stream of requests.
    pub fn client_streams(self) -> bool {
        matches!(self, MethodKind::ClientStream | MethodKind::BidiStream)
    }

    /// Returns whether the server sends a stream of responses.
    pub fn server_streams(self) -> bool {
        matches!(self, MethodKind::ServerStream | MethodKind::BidiStream)
    }
}

/// Permissions that a caller needs if authentication is enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MethodAccess {
    /// None: the caller needn't be authenticated.
    Public,
    /// Any user may call the method. The service may need permissions for the leases or users in the request.
    User,
    /// The service checks the permissions for the keys, after validating the request. A watch call continues after a
    /// refusal.
    ByService,
    /// The caller needs the role `root`.
    Administrator,
}

/// Calls of a method that the audit log records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audit {
    /// Every call: the method changes something.
    Always,
    /// Refused calls, and the others if reads are recorded. A watch call is recorded once for each watcher.
    Reads,
    /// Only refused calls: a call has many messages.
    Refusals,
    /// None: the method shows nothing about the cluster.
    Never,
}

/// Whether a learner serves a method. For etcd's services, this is as in etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Learner {
    /// A learner serves the method.
    Serves,
    /// A learner serves the method only with `--learner-serves`.
    IfAllowed,
    /// A learner refuses the method.
    Refuses,
}

/// Rule by which a relay handles a method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Handling {
    /// Served locally: the method is about this process, or public.
    Local,
    /// Served locally if the caller is an administrator of the source.
    Administration,
    /// A range, served from the local store.
    Range,
    /// A transaction: served from the local store if it only reads, and forwarded otherwise.
    Transaction,
    /// Watches, served from the local store.
    Watch,
    /// Forwarded. The response is held back until local reads see the write.
    Write,
    /// A write that waits for other clients.
    WaitingWrite,
    /// Forwarded, and then applied to the local history too.
    Compaction,
    /// Forwarded.
    Forward,
    /// Refused: the method administers the source's members, and a relay never changes how its source runs.
    Refused,
    /// Forwarded if it lists alarms, and refused if it changes them.
    Alarm,
    /// Lists only the relay, so that clients which take their endpoints from the list keep using it.
    MemberList,
    /// Forwarded after the copy was compared with the source, so that the source's hash stands for both.
    Hash,
    /// Forwarded: a change of users or roles, after which the permissions of watchers are checked again.
    AccountChange,
    /// Forwarded: one request with an endless stream of responses.
    ForwardStream,
    /// Forwarded on the connection for large responses.
    ForwardLarge,
    /// Forwarded on the connection for lease renewals.
    ForwardRenewals,
}
