"""The blocking client. Its docstrings also apply to `AsyncClient`."""

from collections.abc import Callable, Iterable
from functools import partial

from ._arguments import (
    Data,
    Duration,
    LeaseLike,
    key_or_range,
    lease_id,
    optional_ttl,
    position,
    positive_seconds,
    txn_parts,
)
from ._contexts import Context
from ._copies import Copy
from ._leases import Lease, Registration
from ._locks import Election, Lock
from ._native import Condition, KeyValue, Operation, Range
from ._results import Listing, TxnResult, revision_or_conflict
from ._settings import BaseClient
from ._streams import Follow, Stream, Watch
from ._waiting import result


class Client(BaseClient, Context):
    """A client of Stentor or etcd. Create one for your program, and share it between threads.

    After a fork, the child can go on using it, and gets connections of its own.

    Keys and values are accepted as `str` or `bytes`, and returned as `bytes`. Times are seconds
    or `timedelta`. A range of keys is a `prefix`, or runs from `start` up to but excluding `end`.
    Without an `end`, it includes all later keys.

    Calls retry at other members until the timeout. Each may raise `Unavailable`,
    `PermissionDenied`, `Unauthenticated`, `TlsError`, `OtherCluster` or `Closed`. A write may
    also raise `UnknownOutcome`, `TooLarge` or `NoSpace`.
    """

    def get(
        self, key: Data, *, revision: int | None = None, serializable: bool = False
    ) -> KeyValue | None:
        """Returns a key with its value, or None if it doesn't exist.

        A `serializable` read needs no leader, but may return an old value.

        Raises:
            Compacted, FutureRevision: The store doesn't have `revision`.
        """
        pair: KeyValue | None = result(self._native.get(key, revision, serializable))
        return pair

    def list(
        self,
        prefix: Data | None = None,
        *,
        start: Data | None = None,
        end: Data | None = None,
        revision: int | None = None,
        keys_only: bool = False,
        limit: int | None = None,
        after_key: Data | None = None,
    ) -> Listing:
        """Returns a range of keys in order, which it reads in pages at a single revision.

        To continue after a `limit`, pass the listing's revision, and its last key as `after_key`.

        Raises:
            Compacted, FutureRevision: The store doesn't have `revision`.
        """
        keys = Range(None, prefix, start, end)
        call = self._native.list(keys, revision, keys_only, limit, after_key)
        return Listing(*result(call))

    def scan(
        self,
        prefix: Data | None = None,
        *,
        start: Data | None = None,
        end: Data | None = None,
        revision: int | None = None,
        keys_only: bool = False,
        page_size: int | None = None,
    ) -> Stream[KeyValue]:
        """Yields the pairs of `list`, with only one page of up to `page_size` keys in memory.

        Raises:
            Compacted: A compaction has overtaken the loop. Any error ends the stream.
        """
        keys = Range(None, prefix, start, end)
        return Stream(self._native.scan(keys, revision, keys_only, page_size))

    def count(
        self, prefix: Data | None = None, *, start: Data | None = None, end: Data | None = None
    ) -> int:
        """Returns the number of keys in a range."""
        count: int = result(self._native.count(Range(None, prefix, start, end)))
        return count

    def put(
        self, key: Data, value: Data, *, lease: LeaseLike | None = None, ttl: Duration | None = None
    ) -> int:
        """Writes a key, and returns the revision of the write.

        The key is deleted when `lease` ends, or after `ttl` seconds. Each put with a TTL creates
        a lease that nobody renews.

        Raises:
            LeaseNotFound: The lease has ended.
        """
        call = self._native.put(key, value, lease_id(lease), optional_ttl(ttl))
        revision: int = result(call)
        return revision

    def create(
        self, key: Data, value: Data, *, lease: LeaseLike | None = None, ttl: Duration | None = None
    ) -> int:
        """Like `put`, but raises `Conflict` if the key exists."""
        return self.replace(key, value, mod_revision=0, lease=lease, ttl=ttl)

    def replace(
        self,
        key: Data,
        value: Data,
        *,
        mod_revision: int,
        lease: LeaseLike | None = None,
        ttl: Duration | None = None,
    ) -> int:
        """Like `put`, but raises `Conflict` unless the key still has this `mod_revision`.

        A key that doesn't exist has the revision 0.
        """
        call = self._native.replace(key, value, mod_revision, lease_id(lease), optional_ttl(ttl))
        return revision_or_conflict(key, result(call))

    def delete(
        self,
        key: Data | None = None,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
    ) -> int:
        """Deletes a key or a range of keys, and returns how many there were."""
        count: int = result(self._native.delete(key_or_range(key, prefix, start, end)))
        return count

    def delete_unchanged(self, key: Data, *, mod_revision: int) -> None:
        """Deletes a key, but raises `Conflict` unless it still has this `mod_revision`."""
        revision_or_conflict(key, result(self._native.delete_unchanged(key, mod_revision)))

    def txn(
        self,
        *,
        when: Iterable[Condition] = (),
        then: Iterable[Operation] = (),
        otherwise: Iterable[Operation] = (),
    ) -> TxnResult:
        """Atomically runs `then` if all conditions hold, and else `otherwise`.

        The module `stentor.txn` has the conditions and operations.

        Raises:
            TooLarge: A list is longer than the server allows, which is 128 by default.
            InvalidArgument: A branch changes a key twice.
        """
        return TxnResult(*result(self._native.txn(txn_parts(when, then, otherwise))))

    def watch(
        self,
        key: Data | None = None,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        after: int | None = None,
        previous: bool = False,
    ) -> Watch:
        """Yields each `Put` and `Delete` of a key or a range, once and in order.

        It starts now, or `after` a revision, and returns when a server has confirmed that. From
        then on, it waits out any outage. With `previous`, events have the pair that they replaced.

        Raises:
            Compacted: The next changes were discarded. Any error ends the stream.
            HistoryReset: The store went back in time. `follow` recovers from both.
        """
        return Watch(*self._native.watch(key_or_range(key, prefix, start, end), after, previous))

    def follow(
        self,
        key: Data | None = None,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        resume: str | None = None,
    ) -> Follow:
        """Yields `Reset`, the existing keys, `Synced`, and then every change.

        With a saved position as `resume`, it begins with the changes since then. It waits out any
        outage, also at the start. A compaction may cause a `Gap`, and a restore a `Reset`.

        Raises:
            InvalidArgument: The position is damaged, or belongs to another range.
            Error: Something needs an operator, such as a missing permission. Unless
                `status.ended`, the stream keeps trying, and you may go on iterating.
        """
        return Follow(*self._native.follow(key_or_range(key, prefix, start, end), position(resume)))

    def copy[T = bytes](
        self,
        key: Data | None = None,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        decode: Callable[[bytes], T] = bytes,  # type: ignore[assignment]
    ) -> Copy[T]:
        """Returns a mapping that stays equal to some keys, across outages, restores and forks.

        Its values are what `decode` makes of their bytes, such as `json.loads` or `int`. If that
        raises an exception, the key keeps its last good value. `decode` must not block.

        The first read in each process waits up to 2 seconds for the keys. During an outage, reads
        return the last values, and `status` says how old they are. Until a copy has had any
        values, they raise `Unavailable`.
        """
        keys = key_or_range(key, prefix, start, end)
        return Copy(partial(self._native.reflect, keys), decode)

    def lease(self, ttl: Duration) -> Lease:
        """Grants a lease that renews itself until it is revoked, or the client is closed.

        If the program dies, its keys are deleted after `ttl` seconds. That is rounded up to whole
        seconds, and servers raise it to their minimum, which is 2 by default.
        """
        call = self._native.lease(positive_seconds("ttl", ttl))
        return Lease(result(call), self._kept_alive)

    def register(self, key: Data, value: Data, *, ttl: Duration = 10) -> Registration:
        """Keeps a key in the store until the registration or the client is closed.

        The key disappears `ttl` seconds after the program has died or was cut off. It is put
        again after an outage, or if another client deletes it. Failures to do so are logged.
        To change the value, call the registration's `update`, and not `put`.
        """
        call = self._native.register(key, value, positive_seconds("ttl", ttl))
        return Registration(result(call), self._kept_alive)

    def lock(self, name: Data, *, ttl: Duration = 10, timeout: Duration | None = None) -> Lock:
        """Returns a lock, which `with` acquires and releases.

        Waiters are served in order, also those of `etcdctl lock` and of etcd's Go client. If the
        holder dies, they wait for `ttl` seconds. `with` raises `Locked` after `timeout` seconds;
        with 0, it only takes a lock that is free.

        Names nest: whoever holds `/locks/tenant/7` also blocks `/locks/tenant`.
        """
        return Lock(name, partial(self._native.lock, name), ttl, timeout, self._kept_alive)

    def election(self, name: Data) -> Election:
        """Returns the election with this name, which is compatible with `etcdctl elect`.

        Elections are independent: a candidate for `/leader/eu` is none for `/leader`.
        """
        return Election(self._native, name, self._kept_alive)

    def close(self) -> None:
        """Releases all locks, leases and registrations, and ends all streams with `Closed`.

        Raises:
            UnknownOutcome: Leases could not be revoked, and will expire. The client is closed.
        """
        result(self._release())
