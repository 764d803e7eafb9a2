"""Iterators over watches, follows, scans and leaders.

They are no generators, since a generator would end with its first cancellation or error.
"""

import asyncio
from collections.abc import Generator
from typing import Any, Self

from ._arguments import Duration, seconds
from ._native import FollowState, Source
from ._results import Event, FollowStatus, Gap, Reset, Synced, Update
from ._waiting import PENDING, async_take, take

# Within a backlog, other tasks and timeouts get their turn after this many items. A guess.
_ITEMS_PER_TURN = 128

_DATACLASSES = {"Reset": Reset, "Gap": Gap, "Synced": Synced}


def _dataclass(item: Any) -> Any:
    """Builds the dataclass for which the native module has returned the name and the fields."""
    return _DATACLASSES[item[0]](*item[1:])


class Stream[T]:
    """An iterator whose items come from the store.

    Like a file, it ends when it is closed, when its `with` block ends, or when nothing refers
    to it any more. So `break` ends `for event in client.watch(...)`, but a stream in a variable
    can be continued.
    """

    def __init__(self, source: Source) -> None:
        self._source = source

    def __iter__(self) -> Self:
        return self

    def next(self, timeout: Duration | None = None) -> T:
        """Returns the next item, and waits up to `timeout` seconds for it.

        Raises:
            TimeoutError: No item has arrived. The stream continues.
            StopIteration: The stream has ended.
        """
        limit = None if timeout is None else seconds("timeout", timeout)
        try:
            item: T = self._source.poll()
            if item is PENDING:
                item = take(self._source, limit)
        except EOFError:
            raise StopIteration from None

        if type(item) is tuple:
            item = _dataclass(item)
        return item

    __next__ = next

    def close(self) -> None:
        """Ends the stream, also for another thread that is waiting for an item."""
        self._source.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


class AsyncStream[T]:
    """Like `Stream`, for asyncio. Cancelling the wait for an item loses nothing."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self._taken = 0

    def __aiter__(self) -> Self:
        return self

    async def next(self, timeout: Duration | None = None) -> T:
        """Returns the next item, and waits up to `timeout` seconds for it.

        Raises:
            TimeoutError: No item has arrived. The stream continues.
            StopAsyncIteration: The stream has ended.
        """
        limit = None if timeout is None else seconds("timeout", timeout)
        self._taken += 1
        if self._taken % _ITEMS_PER_TURN == 0:
            # Yield before taking the item. Afterwards, a cancellation would lose it.
            await asyncio.sleep(0)

        try:
            item: T = self._source.poll()
            if item is PENDING:
                item = await async_take(self._source, limit)
        except EOFError:
            raise StopAsyncIteration from None

        if type(item) is tuple:
            item = _dataclass(item)
        return item

    __anext__ = next

    async def close(self) -> None:
        """Ends the stream, also for another task that is waiting for an item."""
        self._source.close()

    aclose = close

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()


class Watch(Stream[Event]):
    """The changes to some keys; see `Client.watch`."""

    def __init__(self, events: Source, confirmation: Source) -> None:
        super().__init__(events)
        try:
            take(confirmation)
        except BaseException:
            self.close()
            raise


class AsyncWatch(AsyncStream[Event]):
    """Like `Watch`. `await` and `async with` wait until the server has confirmed it."""

    def __init__(self, events: Source, confirmation: Source) -> None:
        super().__init__(events)
        self._confirmation = confirmation

    async def __aenter__(self) -> Self:
        try:
            await async_take(self._confirmation)
        except BaseException:
            self._source.close()
            raise
        return self


class _FollowProperties:
    _state: FollowState

    @property
    def checkpoint(self) -> str | None:
        """Within a backlog, a position to save if the last update has completed a revision.

        No `Synced` comes until you have caught up, so a crash would otherwise repeat the backlog.
        """
        return self._state.checkpoint()

    @property
    def status(self) -> FollowStatus:
        """Whether the updates are up to date, for health checks. An outage yields no update.

        The status only advances while the program is waiting for an update.
        """
        return FollowStatus(*self._state.status())


class Follow(Stream[Update], _FollowProperties):
    """The keys of a range, and then their changes; see `Client.follow`."""

    def __init__(self, updates: Source, state: FollowState) -> None:
        super().__init__(updates)
        self._state = state


class AsyncFollow(AsyncStream[Update], _FollowProperties):
    """Like `Follow`, for asyncio."""

    def __init__(self, updates: Source, state: FollowState) -> None:
        super().__init__(updates)
        self._state = state
