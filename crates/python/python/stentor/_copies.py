"""Copies of a range of keys in memory, and the streams of their changes."""

import time
from collections.abc import Callable, Generator, ItemsView, Iterator, KeysView, Mapping, ValuesView
from contextlib import suppress
from typing import Any, Self
from weakref import WeakSet

from ._arguments import Data, Duration, wait_timeout
from ._errors import Closed
from ._native import Reflector, Source
from ._replica import ChangedKeys, Replica
from ._results import CopyStatus
from ._streams import AsyncStream, Stream
from ._waiting import async_result, async_take, result, take


class _Subscriber:
    """Collects the keys that change, and has a source that says when to look."""

    def __init__(self, replica: Replica[Any]) -> None:
        self._replica = replica
        self._reflector = replica.reflector()
        self._signals = self._reflector.signals()
        self._is_closed = False

        # What has arrived so far is no change for this subscriber.
        replica.catch_up()
        self._changed = ChangedKeys()
        replica.subscribers.add(self._changed)

    def take(self) -> set[bytes] | Source:
        """Returns the changed keys, or a source to wait for. Raises `EOFError` at the end."""
        if not self._is_closed:
            with suppress(Closed):
                reflector = self._replica.reflector()
                if reflector is not self._reflector:
                    # The process has forked.
                    self._reflector, self._signals = reflector, reflector.signals()
                return self._replica.take_keys(self._changed) or self._signals
        raise EOFError

    def close(self) -> None:
        self._is_closed = True
        self._signals.close()


def _time_left(start: float, timeout: float | None) -> float | None:
    return None if timeout is None else max(0, start + timeout - time.monotonic())


class Changes(Stream[set[bytes]]):
    """The keys of a copy that have changed; see `Copy.changes`."""

    def __init__(self, subscriber: _Subscriber) -> None:
        self._subscriber = subscriber

    def next(self, timeout: Duration | None = None) -> set[bytes]:
        """Returns the next keys, and waits up to `timeout` seconds for them."""
        start, limit = time.monotonic(), wait_timeout(timeout)
        try:
            while isinstance(taken := self._subscriber.take(), Source):
                take(taken, _time_left(start, limit))
        except EOFError:
            raise StopIteration from None
        return taken

    __next__ = next

    def close(self) -> None:
        """Ends the stream, also for another thread or task that is waiting for an item."""
        self._subscriber.close()


class AsyncChanges(AsyncStream[set[bytes]]):
    """Like `Changes`, for asyncio."""

    def __init__(self, subscriber: _Subscriber) -> None:
        self._subscriber = subscriber

    async def next(self, timeout: Duration | None = None) -> set[bytes]:
        """Returns the next keys, and waits up to `timeout` seconds for them."""
        start, limit = time.monotonic(), wait_timeout(timeout)
        try:
            while isinstance(taken := self._subscriber.take(), Source):
                await async_take(taken, _time_left(start, limit))
        except EOFError:
            raise StopAsyncIteration from None
        return taken

    __anext__ = next

    async def close(self) -> None:
        """Ends the stream, also for another thread or task that is waiting for an item."""
        self._subscriber.close()

    aclose = close


# Keys come back as bytes. With that type here, type checkers would refuse `"key" in copy`.
class _BaseCopy[T](Mapping[Any, T]):
    def __init__(self, start: Callable[[], Reflector], decode: Callable[[bytes], T]) -> None:
        if decode is str:
            raise TypeError("decode=str would return b'...' as text: pass bytes.decode")
        if decode is bool or not callable(decode):
            raise TypeError("decode must parse the value's bytes, as json.loads and int do")
        self._replica = Replica(start, decode)
        self._subscribers: WeakSet[_Subscriber] = WeakSet()

    def __getitem__(self, key: Data) -> T:
        name = key.encode() if isinstance(key, str) else bytes(memoryview(key))
        with self._replica.current():
            if decoded := self._replica.values.get(name):
                return decoded.value

        # `get` would otherwise return its default for ever.
        with suppress(Closed):
            if not self._replica.reflector().covers(name):
                raise ValueError(f"{key!r} is outside of the copy: pass the key with its prefix")
        raise KeyError(key)

    def get(self, key: Data, default: Any = None) -> Any:
        """Returns the value of a key, or `default` if the key doesn't exist."""
        try:
            return self[key]
        except KeyError:
            return default

    def __len__(self) -> int:
        with self._replica.current():
            return len(self._replica.values)

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.snapshot())

    def keys(self) -> KeysView[bytes]:
        """Returns the keys of a `snapshot`."""
        return self.snapshot().keys()

    def values(self) -> ValuesView[T]:
        """Returns the values of a `snapshot`."""
        return self.snapshot().values()

    def items(self) -> ItemsView[bytes, T]:
        """Returns the items of a `snapshot`."""
        return self.snapshot().items()

    def snapshot(self) -> dict[bytes, T]:
        """Returns all keys and values at one revision, in the order of the keys."""
        with self._replica.current():
            values = self._replica.values
            return {key: values[key].value for key in sorted(values)}

    @property
    def invalid(self) -> dict[bytes, Exception]:
        """The keys whose current value can't be decoded, each with the error."""
        with self._replica.current():
            return dict(self._replica.invalid)

    @property
    def status(self) -> CopyStatus:
        """Whether the copy is up to date, for health checks."""
        return self._replica.status()

    def _subscribe(self) -> _Subscriber:
        subscriber = _Subscriber(self._replica)
        self._subscribers.add(subscriber)
        return subscriber

    def _close(self) -> None:
        self._replica.close()
        for subscriber in list(self._subscribers):
            subscriber.close()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} at revision {self.status.revision}>"


class Copy[T](_BaseCopy[T]):
    """A read-only mapping that stays equal to a range of keys; see `Client.copy`."""

    def wait(self, *, revision: int = 0, timeout: Duration | None = None) -> Self:
        """Waits until the copy has its keys, and includes `revision`, such as that of a put.

        Raises:
            TimeoutError: It hasn't got there in time. `status.last_error` may say why.
            Error: Something needs an operator, such as a missing permission.
        """
        result(self._replica.reflector().wait(revision), wait_timeout(timeout))
        self._replica.catch_up()
        return self

    def changes(self) -> Changes:
        """Yields the keys that were put or deleted since the last item. Read their values here.

        Changes are combined until they are taken. A value that can't be decoded is no change.
        """
        return Changes(self._subscribe())

    def close(self) -> None:
        """Stops following the store, and ends all `changes`. The last values stay readable."""
        self._close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


class AsyncCopy[T](_BaseCopy[T]):
    """Like `Copy`, for asyncio. Await it before the first read, which could otherwise block."""

    async def wait(self, *, revision: int = 0, timeout: Duration | None = None) -> Self:
        """Waits until the copy has its keys, and includes `revision`; see `Copy.wait`."""
        await async_result(self._replica.reflector().wait(revision), wait_timeout(timeout))
        self._replica.catch_up()
        return self

    def changes(self) -> AsyncChanges:
        """Yields the keys that were put or deleted since the last item; see `Copy.changes`."""
        return AsyncChanges(self._subscribe())

    async def close(self) -> None:
        """Stops following the store, and ends all `changes`. The last values stay readable."""
        self._close()

    def __await__(self) -> Generator[Any, None, Self]:
        return self.wait().__await__()

    async def __aenter__(self) -> Self:
        return await self.wait()

    async def __aexit__(self, *error: object) -> None:
        await self.close()
