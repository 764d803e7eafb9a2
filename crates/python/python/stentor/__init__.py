"""A client for Stentor and etcd, with watches that never miss a change.

Start with `Client`, or with `AsyncClient` for asyncio:

    with stentor.Client("127.0.0.1:2379") as client:
        client.put("/task/17/logs", "rotate")
        for update in client.follow(prefix="/task/17/"):
            print(update)
"""

from . import _native, txn
from ._async_client import AsyncClient
from ._client import Client
from ._copies import AsyncChanges, AsyncCopy, Changes, Copy
from ._errors import (
    Closed,
    Compacted,
    Conflict,
    Error,
    FutureRevision,
    HistoryReset,
    InheritedClient,
    InvalidArgument,
    LeaseNotFound,
    Locked,
    LockLost,
    NoSpace,
    OtherCluster,
    PermissionDenied,
    TlsError,
    TooLarge,
    Unauthenticated,
    Unavailable,
    UnknownOutcome,
)
from ._leases import AsyncLease, AsyncRegistration, Lease, Registration
from ._locks import AsyncElection, AsyncLeadership, AsyncLock, Election, Leadership, Lock
from ._native import Delete, KeyValue, Put
from ._results import (
    CopyStatus,
    Event,
    FollowStatus,
    Gap,
    Listing,
    Reset,
    Synced,
    TxnResult,
    Update,
)
from ._settings import Tls
from ._streams import AsyncFollow, AsyncStream, AsyncWatch, Follow, Stream, Watch

__all__ = [
    "AsyncChanges",
    "AsyncClient",
    "AsyncCopy",
    "AsyncElection",
    "AsyncFollow",
    "AsyncLeadership",
    "AsyncLease",
    "AsyncLock",
    "AsyncRegistration",
    "AsyncStream",
    "AsyncWatch",
    "Changes",
    "Client",
    "Closed",
    "Compacted",
    "Conflict",
    "Copy",
    "CopyStatus",
    "Delete",
    "Election",
    "Error",
    "Event",
    "Follow",
    "FollowStatus",
    "FutureRevision",
    "Gap",
    "HistoryReset",
    "InheritedClient",
    "InvalidArgument",
    "KeyValue",
    "Leadership",
    "Lease",
    "LeaseNotFound",
    "Listing",
    "Lock",
    "LockLost",
    "Locked",
    "NoSpace",
    "OtherCluster",
    "PermissionDenied",
    "Put",
    "Registration",
    "Reset",
    "Stream",
    "Synced",
    "Tls",
    "TlsError",
    "TooLarge",
    "TxnResult",
    "Unauthenticated",
    "Unavailable",
    "UnknownOutcome",
    "Update",
    "Watch",
    "txn",
]

__version__ = _native.VERSION
