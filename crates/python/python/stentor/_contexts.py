"""How `with` blocks end for everything that must be released at the server."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Coroutine, Generator, Iterator
from contextlib import contextmanager
from types import TracebackType
from typing import Any, ClassVar, Self

from ._errors import Error, LockLost
from ._log import logger
from ._native import Client, Source
from ._waiting import async_result, result

# How long an interrupted block waits for its release, which then continues in the background.
# A guess: enough for a healthy cluster, while three nested blocks still end within a second.
_INTERRUPTED_WAIT_SECONDS = 0.25


def _release_timeout(error: BaseException | None) -> float | None:
    is_interrupted = isinstance(error, KeyboardInterrupt | asyncio.CancelledError)
    return _INTERRUPTED_WAIT_SECONDS if is_interrupted else None


class KeptAlive:
    """The native leases, registrations and locks of one client that weren't released yet.

    Rust releases them when they are dropped. In Python, nobody expects to lose a lock because no
    variable refers to it or to its client any more.
    """

    # Maps each object in the process to its owner. A client that holds nothing can be collected.
    _owners: ClassVar[dict[object, KeptAlive]] = {}

    def __init__(self, client: Client) -> None:
        self._client = client
        self._natives: set[object] = set()

    def add(self, native: object) -> None:
        self._natives.add(native)
        self._owners[native] = self

    def discard(self, native: object) -> None:
        self._natives.discard(native)
        self._owners.pop(native, None)

    def end_with_client(self) -> None:
        """Lets everything be collected along with the client, which is being closed."""
        for native in self._natives.copy():
            self._owners.pop(native, None)


class Releasable(ABC):
    @abstractmethod
    def _release(self) -> Source | None:
        """Starts the release. Returns None if there is nothing to do."""

    @contextmanager
    def _logging_failures(self, error_of_block: BaseException | None) -> Iterator[None]:
        """Logs a failed release, since an exception would suggest that the block's work failed."""
        try:
            yield
        except LockLost:
            if error_of_block is None:
                raise
        except (Error, TimeoutError) as error:
            logger.warning("%r may not be released until its TTL ends: %s", self, error)


class Context(Releasable):
    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        with self._logging_failures(error):
            result(self._release(), _release_timeout(error))


class AsyncContext(Releasable):
    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        with self._logging_failures(error):
            await async_result(self._release(), _release_timeout(error))


class Opening[T: AsyncContext](Coroutine[Any, Any, T]):
    """A coroutine that also works with `async with`, which releases its result afterwards."""

    def __init__(self, coroutine: Coroutine[Any, Any, T]) -> None:
        self._coroutine = coroutine

    def __await__(self) -> Generator[Any, None, T]:
        return self._coroutine.__await__()

    def send(self, value: Any, /) -> Any:
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()

    async def __aenter__(self) -> T:
        self._opened = await self._coroutine
        return self._opened

    async def __aexit__(self, *error: Any) -> None:
        await self._opened.__aexit__(*error)
