"""Locks and elections."""

import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Self

from . import _hints, _native, txn
from ._arguments import Data, Duration, LeaseLike, positive_seconds, txn_parts, wait_timeout
from ._contexts import AsyncContext, Context, KeptAlive, Opening, Releasable
from ._errors import Locked
from ._native import Condition, KeyValue, Operation, Ownership, Source
from ._results import TxnResult
from ._streams import AsyncStream, Stream
from ._waiting import async_result, result


class _BaseLock(Releasable, _hints.Hinting):
    _advice = _hints.LOCK

    def __init__(
        self,
        name: Data,
        request: Callable[[float, float | None], Source],
        ttl: Duration,
        timeout: Duration | None,
        kept_alive: KeptAlive,
    ) -> None:
        self._name = name
        self._request = request
        self._ttl = positive_seconds("ttl", ttl)
        self._timeout = wait_timeout(timeout)
        self._kept_alive = kept_alive
        # It stays after the release, so that the server refuses late writes.
        self._last_ownership: Ownership | None = None
        # If two threads shared this object, one that has lost the lock would write with the
        # other's fence.
        self._in_use = threading.Lock()
        self._needs_release = False

    @property
    def held(self) -> bool:
        """Whether it is known to be held. After a loss, it stays false until you acquire it again.

        It can be lost right after this check, so protect writes with `put`, `txn` or `fence`.
        """
        return self._last_ownership is not None and self._last_ownership.is_held()

    @property
    def lost(self) -> bool:
        """Whether it was acquired and not released, but is no longer known to be `held`."""
        return self._needs_release and not self.held

    @property
    def fence(self) -> int:
        """A number above that of every earlier holder. Let other systems refuse lower ones."""
        return self._ownership.fence

    @property
    def key(self) -> bytes:
        """The holder's key in the store."""
        return self._ownership.key

    @property
    def _ownership(self) -> Ownership:
        if self._last_ownership is None:
            raise RuntimeError(f"{self!r} was never acquired: use `with`, or call acquire()")
        return self._last_ownership

    @contextmanager
    def _acquiring(self, timeout: Duration | None) -> Iterator[Source]:
        """Yields the request, whose result the block passes to `_hold`. Suppresses `Locked`."""
        seconds = self._timeout if timeout is None else wait_timeout(timeout)
        if not self._in_use.acquire(blocking=False):
            raise RuntimeError(
                f"{self!r} is in use: release it first, or create one for each thread or task"
            )

        try:
            with suppress(Locked):
                yield self._request(self._ttl, seconds)
        finally:
            if not self._needs_release:
                self._in_use.release()

    def _hold(self, ownership: Ownership) -> None:
        self._last_ownership = ownership
        self._needs_release = True
        self._kept_alive.add(ownership)

    def _release(self) -> Source | None:
        if not self._needs_release:
            return None

        ownership = self._ownership
        self._needs_release = False
        self._kept_alive.discard(ownership)
        self._in_use.release()
        return ownership.release()

    def _not_acquired(self) -> Locked:
        return Locked(f"{self._name!r} could not be acquired within {self._timeout} s")

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._name!r}>"


class Lock(_BaseLock, Context):
    """A lock that one program can hold at a time; see `Client.lock`.

    It can be lost while you hold it: if its lease isn't renewed in time, or if its key is
    deleted. Its `with` block then runs on, and raises `LockLost` at its end. Check `lost` or call
    `wait_lost` to stop earlier, and write through `put` or `txn`.

    It isn't reentrant, and each thread that competes for the lock needs its own object.
    """

    def acquire(self, *, timeout: Duration | None = None) -> bool:
        """Waits for the lock. Returns False after `timeout` seconds, by default the lock's own.

        With 0, it only takes a lock that is free. Any other timeout can also end during an outage,
        so False doesn't prove that another program holds the lock.

        Raises:
            Unavailable, UnknownOutcome: It could not join the queue, and leaves no key there.
            LockLost: It has lost its place in the queue.
        """
        with self._acquiring(timeout) as request:
            self._hold(result(request))
            return True
        return False

    def release(self) -> None:
        """Releases the lock, if it was acquired.

        Raises:
            LockLost: It was lost before, so another program may have held it meanwhile.
            Unavailable, UnknownOutcome: Releasing continues in the background.
        """
        result(self._release())

    def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Returns True as soon as the lock isn't `held`, or False after `timeout` seconds."""
        with suppress(TimeoutError):
            result(self._ownership.lost(), wait_timeout(timeout))
        return not self.held

    def put(self, key: Data, value: Data, *, lease: LeaseLike | None = None) -> int:
        """Like `Client.put`, but raises `LockLost` unless the server finds the lock still held."""
        return self.txn(then=[txn.put(key, value, lease=lease)]).revision

    def txn(
        self,
        *,
        when: Iterable[Condition] = (),
        then: Iterable[Operation] = (),
        otherwise: Iterable[Operation] = (),
    ) -> TxnResult:
        """Like `Client.txn`, but raises `LockLost` unless the server finds the lock still held."""
        return TxnResult(*result(self._ownership.txn(txn_parts(when, then, otherwise))))

    def __enter__(self) -> Self:
        if not self.acquire():
            raise self._not_acquired()
        return self


class AsyncLock(_BaseLock, AsyncContext):
    """Like `Lock`, for asyncio. A task that is cancelled while it waits leaves the queue."""

    async def acquire(self, *, timeout: Duration | None = None) -> bool:
        """Waits for the lock. Returns False after `timeout` seconds; see `Lock.acquire`."""
        with self._acquiring(timeout) as request:
            self._hold(await async_result(request))
            return True
        return False

    async def release(self) -> None:
        """Releases the lock, and raises `LockLost` if it was lost; see `Lock.release`."""
        await async_result(self._release())

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Returns True as soon as the lock isn't `held`, or False after `timeout` seconds."""
        with suppress(TimeoutError):
            await async_result(self._ownership.lost(), wait_timeout(timeout))
        return not self.held

    async def put(self, key: Data, value: Data, *, lease: LeaseLike | None = None) -> int:
        """Like `Client.put`, but raises `LockLost` unless the server finds the lock still held."""
        return (await self.txn(then=[txn.put(key, value, lease=lease)])).revision

    async def txn(
        self,
        *,
        when: Iterable[Condition] = (),
        then: Iterable[Operation] = (),
        otherwise: Iterable[Operation] = (),
    ) -> TxnResult:
        """Like `Client.txn`, but raises `LockLost` unless the server finds the lock still held."""
        call = self._ownership.txn(txn_parts(when, then, otherwise))
        return TxnResult(*await async_result(call))

    async def __aenter__(self) -> Self:
        if not await self.acquire():
            raise self._not_acquired()
        return self


class Leadership(Lock):
    """A lock with a value that others can observe; see `Election.campaign`."""

    def proclaim(self, value: Data) -> None:
        """Changes the leader's value. Raises `LockLost` if this candidate no longer leads."""
        self.put(self.key, value, lease=self._ownership.lease)

    def __enter__(self) -> Self:
        return self if self._needs_release else super().__enter__()


class AsyncLeadership(AsyncLock):
    """Like `Leadership`, for asyncio."""

    async def proclaim(self, value: Data) -> None:
        """Changes the leader's value. Raises `LockLost` if this candidate no longer leads."""
        await self.put(self.key, value, lease=self._ownership.lease)

    async def __aenter__(self) -> Self:
        return self if self._needs_release else await super().__aenter__()


class _BaseElection:
    def __init__(self, client: _native.Client, name: Data, kept_alive: KeptAlive) -> None:
        self._client = client
        self._name = name
        self._kept_alive = kept_alive

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._name!r}>"


class Election(_BaseElection):
    """An election, in which one candidate leads at a time; see `Client.election`."""

    def campaign(
        self, value: Data, *, ttl: Duration = 10, timeout: Duration | None = None
    ) -> Leadership:
        """Waits until this candidate leads. It resigns with `release`, or after a `with` block.

        Observers see `value`, such as the leader's address. The times are in seconds, as in
        `Client.lock`, but the timeout can't be 0.

        Raises:
            Locked: It doesn't lead after `timeout` seconds, and has left the queue.
            Unavailable, UnknownOutcome, LockLost: As in `Lock.acquire`.
        """
        request = partial(self._client.campaign, self._name, value)
        return Leadership(self._name, request, ttl, timeout, self._kept_alive).__enter__()

    def leader(self) -> KeyValue | None:
        """Returns the leader's key and value, or None if nobody leads."""
        leader: KeyValue | None = result(self._client.leader(self._name))
        return leader

    def observe(self) -> Stream[KeyValue | None]:
        """Yields the current `leader`, and then each change. It waits out any outage."""
        return Stream(self._client.observe(self._name))


class AsyncElection(_BaseElection):
    """Like `Election`, for asyncio."""

    def campaign(
        self, value: Data, *, ttl: Duration = 10, timeout: Duration | None = None
    ) -> Opening[AsyncLeadership]:
        """Waits until this candidate leads.

        Use it with `await` or `async with`. See `Election.campaign` for the details.
        """
        request = partial(self._client.campaign, self._name, value)
        leadership = AsyncLeadership(self._name, request, ttl, timeout, self._kept_alive)
        return Opening(leadership.__aenter__())

    async def leader(self) -> KeyValue | None:
        """Returns the leader's key and value, or None if nobody leads."""
        leader: KeyValue | None = await async_result(self._client.leader(self._name))
        return leader

    def observe(self) -> AsyncStream[KeyValue | None]:
        """Yields the current `leader`, and then each change. It waits out any outage."""
        return AsyncStream(self._client.observe(self._name))
