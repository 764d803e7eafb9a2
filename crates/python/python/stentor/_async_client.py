"""The client for asyncio."""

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
from ._contexts import AsyncContext, Opening
from ._copies import AsyncCopy
from ._leases import AsyncLease, AsyncRegistration
from ._locks import AsyncElection, AsyncLock
from ._native import Condition, KeyValue, Operation, Range
from ._results import Listing, TxnResult, revision_or_conflict
from ._settings import BaseClient
from ._streams import AsyncFollow, AsyncStream, AsyncWatch
from ._waiting import async_result


class AsyncClient(BaseClient, AsyncContext):
    """Like `Client`, for asyncio. It isn't tied to an event loop.

    Every call can be cancelled. A cancelled write may or may not have been applied.
    """

    async def get(
        self, key: Data, *, revision: int | None = None, serializable: bool = False
    ) -> KeyValue | None:
        """Returns a key with its value, or None if it doesn't exist.

        See `Client.get` for the details.
        """
        pair: KeyValue | None = await async_result(self._native.get(key, revision, serializable))
        return pair

    async def list(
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

        See `Client.list` for the details.
        """
        keys = Range(None, prefix, start, end)
        call = self._native.list(keys, revision, keys_only, limit, after_key)
        return Listing(*await async_result(call))

    def scan(
        self,
        prefix: Data | None = None,
        *,
        start: Data | None = None,
        end: Data | None = None,
        revision: int | None = None,
        keys_only: bool = False,
        page_size: int | None = None,
    ) -> AsyncStream[KeyValue]:
        """Yields the pairs of `list`, with only one page of up to `page_size` keys in memory.

        See `Client.scan` for the details.
        """
        keys = Range(None, prefix, start, end)
        return AsyncStream(self._native.scan(keys, revision, keys_only, page_size))

    async def count(
        self, prefix: Data | None = None, *, start: Data | None = None, end: Data | None = None
    ) -> int:
        """Returns the number of keys in a range."""
        count: int = await async_result(self._native.count(Range(None, prefix, start, end)))
        return count

    async def put(
        self, key: Data, value: Data, *, lease: LeaseLike | None = None, ttl: Duration | None = None
    ) -> int:
        """Writes a key, and returns the revision of the write.

        See `Client.put` for the details.
        """
        call = self._native.put(key, value, lease_id(lease), optional_ttl(ttl))
        revision: int = await async_result(call)
        return revision

    async def create(
        self, key: Data, value: Data, *, lease: LeaseLike | None = None, ttl: Duration | None = None
    ) -> int:
        """Like `put`, but raises `Conflict` if the key exists."""
        return await self.replace(key, value, mod_revision=0, lease=lease, ttl=ttl)

    async def replace(
        self,
        key: Data,
        value: Data,
        *,
        mod_revision: int,
        lease: LeaseLike | None = None,
        ttl: Duration | None = None,
    ) -> int:
        """Like `put`, but raises `Conflict` unless the key still has this `mod_revision`.

        See `Client.replace` for the details.
        """
        call = self._native.replace(key, value, mod_revision, lease_id(lease), optional_ttl(ttl))
        return revision_or_conflict(key, await async_result(call))

    async def delete(
        self,
        key: Data | None = None,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
    ) -> int:
        """Deletes a key or a range of keys, and returns how many there were."""
        count: int = await async_result(self._native.delete(key_or_range(key, prefix, start, end)))
        return count

    async def delete_unchanged(self, key: Data, *, mod_revision: int) -> None:
        """Deletes a key, but raises `Conflict` unless it still has this `mod_revision`."""
        revision_or_conflict(
            key, await async_result(self._native.delete_unchanged(key, mod_revision))
        )

    async def txn(
        self,
        *,
        when: Iterable[Condition] = (),
        then: Iterable[Operation] = (),
        otherwise: Iterable[Operation] = (),
    ) -> TxnResult:
        """Atomically runs `then` if all conditions hold, and else `otherwise`.

        See `Client.txn` for the details.
        """
        return TxnResult(*await async_result(self._native.txn(txn_parts(when, then, otherwise))))

    def watch(
        self,
        key: Data | None = None,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        after: int | None = None,
        previous: bool = False,
    ) -> AsyncWatch:
        """Yields each `Put` and `Delete` of a key or a range, once and in order.

        Use `await` or `async with` if the watch must see a write that you make next.
        See `Client.watch` for the details.
        """
        return AsyncWatch(
            *self._native.watch(key_or_range(key, prefix, start, end), after, previous)
        )

    def follow(
        self,
        key: Data | None = None,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        resume: str | None = None,
    ) -> AsyncFollow:
        """Yields `Reset`, the existing keys, `Synced`, and then every change.

        See `Client.follow` for the details.
        """
        return AsyncFollow(
            *self._native.follow(key_or_range(key, prefix, start, end), position(resume))
        )

    def copy[T = bytes](
        self,
        key: Data | None = None,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        decode: Callable[[bytes], T] = bytes,  # type: ignore[assignment]
    ) -> AsyncCopy[T]:
        """Returns a mapping that stays equal to some keys, across outages, restores and forks.

        Use it with `await` or `async with`. See `Client.copy` for the details.
        """
        keys = key_or_range(key, prefix, start, end)
        return AsyncCopy(partial(self._native.reflect, keys), decode)

    def lease(self, ttl: Duration) -> Opening[AsyncLease]:
        """Grants a lease that renews itself until it is revoked, or the client is closed.

        Use it with `await` or `async with`. See `Client.lease` for the details.
        """
        return Opening(self._lease(ttl))

    async def _lease(self, ttl: Duration) -> AsyncLease:
        call = self._native.lease(positive_seconds("ttl", ttl))
        return AsyncLease(await async_result(call), self._kept_alive)

    def register(self, key: Data, value: Data, *, ttl: Duration = 10) -> Opening[AsyncRegistration]:
        """Keeps a key in the store until the registration or the client is closed.

        Use it with `await` or `async with`. See `Client.register` for the details.
        """
        return Opening(self._register(key, value, ttl))

    async def _register(self, key: Data, value: Data, ttl: Duration) -> AsyncRegistration:
        call = self._native.register(key, value, positive_seconds("ttl", ttl))
        return AsyncRegistration(await async_result(call), self._kept_alive)

    def lock(self, name: Data, *, ttl: Duration = 10, timeout: Duration | None = None) -> AsyncLock:
        """Returns a lock, which `async with` acquires and releases.

        See `Client.lock` for the details.
        """
        return AsyncLock(name, partial(self._native.lock, name), ttl, timeout, self._kept_alive)

    def election(self, name: Data) -> AsyncElection:
        """Returns the election with this name, which is compatible with `etcdctl elect`."""
        return AsyncElection(self._native, name, self._kept_alive)

    async def close(self) -> None:
        """Releases all locks, leases and registrations, and ends all streams with `Closed`.

        See `Client.close` for the details.
        """
        await async_result(self._release())

    aclose = close
