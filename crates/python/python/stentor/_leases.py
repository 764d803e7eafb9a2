"""Leases that renew themselves, and registrations."""

from contextlib import suppress

from . import _hints, _native
from ._arguments import Data, Duration, wait_timeout
from ._contexts import AsyncContext, Context, KeptAlive, Releasable
from ._results import revision_or_conflict
from ._waiting import async_result, result


class _Renewed[T: (_native.Lease, _native.Registration)](Releasable):
    def __init__(self, native: T, kept_alive: KeptAlive) -> None:
        self._native: T = native
        self._kept_alive = kept_alive
        kept_alive.add(native)

    def _release(self) -> _native.Source | None:
        self._kept_alive.discard(self._native)
        return self._native.release()


class _BaseLease(_Renewed[_native.Lease], _hints.Hinting):
    _advice = _hints.LEASE

    @property
    def id(self) -> int:
        """The id, as in `KeyValue.lease`."""
        return self._native.id

    @property
    def ttl(self) -> float:
        """The seconds that the lease lives after each renewal, as granted by the server."""
        return self._native.ttl

    @property
    def alive(self) -> bool:
        """Whether the lease was renewed in time. A late renewal can make it true again.

        If another client revokes the lease, this only shows after the next renewal.
        """
        return self._native.is_alive()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id:x}, ttl={self.ttl:g}>"


class Lease(_BaseLease, Context):
    """A lease that renews itself; see `Client.lease`."""

    def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Returns True as soon as the lease isn't `alive`, or False after `timeout` seconds."""
        with suppress(TimeoutError):
            result(self._native.lost(), wait_timeout(timeout))
            return True
        return not self.alive

    def revoke(self) -> None:
        """Ends the lease, and deletes its keys.

        Raises:
            UnknownOutcome: No server has responded. The lease is no longer renewed.
        """
        result(self._release())


class AsyncLease(_BaseLease, AsyncContext):
    """Like `Lease`, for asyncio."""

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Returns True as soon as the lease isn't `alive`, or False after `timeout` seconds."""
        with suppress(TimeoutError):
            await async_result(self._native.lost(), wait_timeout(timeout))
            return True
        return not self.alive

    async def revoke(self) -> None:
        """Ends the lease, and deletes its keys; see `Lease.revoke`."""
        await async_result(self._release())


class _BaseRegistration(_Renewed[_native.Registration]):
    @property
    def key(self) -> bytes:
        """The registered key."""
        return self._native.key

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.key!r}>"


class Registration(_BaseRegistration, Context):
    """A key that exists while the program runs; see `Client.register`."""

    def update(self, value: Data) -> int:
        """Changes the value, also for when the key is put again. Returns the write's revision.

        `Client.put` would detach the key from its lease, so that it outlives the program.

        Raises:
            Conflict: A newer registration has the key. It gets the value once it is free.
            Unavailable, UnknownOutcome: The registration keeps trying in the background.
            Closed: The registration or its client was closed.
        """
        return revision_or_conflict(self.key, result(self._native.update(value)))

    def close(self) -> None:
        """Deletes the key.

        Raises:
            UnknownOutcome: No server has responded. The key exists until its TTL ends.
        """
        result(self._release())


class AsyncRegistration(_BaseRegistration, AsyncContext):
    """Like `Registration`, for asyncio."""

    async def update(self, value: Data) -> int:
        """Changes the value, also for when the key is put again; see `Registration.update`."""
        return revision_or_conflict(self.key, await async_result(self._native.update(value)))

    async def close(self) -> None:
        """Deletes the key; see `Registration.close`."""
        await async_result(self._release())
