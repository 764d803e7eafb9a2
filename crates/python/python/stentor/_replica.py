"""The decoded values of a copy, which catch up with the native reflector whenever they are read.

There is no thread, so this works alike under threads, greenlets and asyncio.
"""

import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any, NamedTuple
from weakref import WeakSet

from ._errors import Closed, Error, Unavailable
from ._log import logger
from ._native import KeyValue, Reflector
from ._results import CopyStatus
from ._waiting import result

# How long the first read in a process waits for the keys. A guess: enough for a healthy cluster,
# and far below the time after which servers such as gunicorn kill a silent worker.
_FIRST_READ_SECONDS = 2.0


class Decoded[T](NamedTuple):
    pair: KeyValue
    value: T


class ChangedKeys:
    """The keys that have changed since a subscriber last took them."""

    def __init__(self) -> None:
        self.keys: set[bytes] = set()


class Replica[T]:
    def __init__(self, start: Callable[[], Reflector], decode: Callable[[bytes], T]) -> None:
        self._start = start
        self._decode = decode
        self._reflector: Reflector | None = start()
        self._lock = threading.RLock()

        self.values: dict[bytes, Decoded[T]] = {}
        self.invalid: dict[bytes, Exception] = {}
        self.subscribers: WeakSet[ChangedKeys] = WeakSet()

        # Changes that were taken, but whose decoding was interrupted, for example by Ctrl-C.
        self._taken: dict[bytes, list[KeyValue]] = {}
        self._is_decoding = False
        # Whether the values come from this process's reflector, and whether a read has awaited it.
        self._is_own = False
        self._has_waited = False
        # The status at the last fork or at the close, and the time of it.
        self._saved = CopyStatus(0, 0.0, None, False)
        self._saved_at = time.monotonic()
        _replicas.add(self)

    def reflector(self) -> Reflector:
        """Returns the reflector of this process, and starts it if the last one was inherited."""
        with self._lock:
            if self._reflector is None:
                raise Closed("the copy is closed")
            if self._reflector.is_inherited():
                self._is_own = self._has_waited = False
                self._reflector = self._start()
            return self._reflector

    @contextmanager
    def current(self) -> Iterator[None]:
        """Brings the values up to date, and keeps them as they are during the block."""
        with self._lock:
            self.catch_up()
            if not self._is_own:
                self._await_first_list()
            yield

    def _await_first_list(self) -> None:
        """Waits once. After that, inherited values are better than none."""
        if not self._has_waited:
            with suppress(Error, TimeoutError):
                result(self.reflector().wait(0), _FIRST_READ_SECONDS)
            self._has_waited = True

        status = self.status()
        if status.revision == 0:
            raise Unavailable("the copy hasn't received its keys yet") from status.last_error

    def catch_up(self) -> None:
        """Decodes and applies what the reflector has received. It doesn't wait."""
        with self._lock:
            # A decoder or a signal handler may read the copy too.
            if self._is_decoding:
                return
            try:
                self._is_decoding = True
                with suppress(Closed):
                    self._take(self.reflector())
                if self._taken:
                    self._apply_taken()
            finally:
                self._is_decoding = False

    def _take(self, reflector: Reflector) -> None:
        if self._is_own:
            self._taken.update(reflector.take_changes())
        elif (listed := reflector.take_all()) is not None:
            # Inherited keys that the list lacks were deleted.
            self._taken = {key: [] for key in self.values.keys() | self.invalid.keys()}
            self._taken.update(listed)
            self._is_own = True

    def _apply_taken(self) -> None:
        # Decode everything first, so that an interruption can't leave half of a revision.
        decoded = {key: self._last_good(key, versions) for key, versions in self._taken.items()}

        for key, (good, error) in decoded.items():
            if good is not self.values.get(key):
                for subscriber in self.subscribers:
                    subscriber.keys.add(key)
            _set_or_remove(self.values, key, good)
            _set_or_remove(self.invalid, key, error)
        self._taken = {}

    def _last_good(
        self, key: bytes, versions: list[KeyValue]
    ) -> tuple[Decoded[T] | None, Exception | None]:
        """Returns the newest version that can be decoded, and the error of the very newest."""
        if not versions:
            return None, None

        known = self.values.get(key)
        newest_error = None
        for pair in versions:
            if known and (known.pair.mod_revision, known.pair.value) == (
                pair.mod_revision,
                pair.value,
            ):
                return known, newest_error
            try:
                return Decoded(pair, self._decode(pair.value)), newest_error
            except Exception as error:  # noqa: BLE001 - the decoder is the program's own
                # The message of an error may quote the value, which may be a secret.
                kind = type(error).__name__
                logger.warning("can't decode %r of revision %d: %s", key, pair.mod_revision, kind)
                newest_error = newest_error or error

        # A value from before a deletion doesn't come back.
        if known and known.pair.create_revision != versions[0].create_revision:
            known = None
        return known, newest_error

    def take_keys(self, subscriber: ChangedKeys) -> set[bytes]:
        with self._lock:
            self.catch_up()
            keys, subscriber.keys = subscriber.keys, set()
            return keys

    def status(self) -> CopyStatus:
        with self._lock:
            self.catch_up()
            try:
                own = CopyStatus(*self.reflector().status())
            except Closed as error:
                own = CopyStatus(0, None, error, True)
            if own.revision != 0:
                return own

            age = (self._saved.out_of_sync or 0) + time.monotonic() - self._saved_at
            return replace(own, revision=self._saved.revision, out_of_sync=age)

    def save_status(self) -> None:
        """Catches up, and notes how old the values are, for the time without this reflector."""
        with self._lock:
            if self._reflector is not None and not self._reflector.is_inherited():
                self._saved, self._saved_at = self.status(), time.monotonic()

    def close(self) -> None:
        with self._lock:
            self.save_status()
            self._reflector = None

    def reset_lock(self) -> None:
        """Frees the lock in a child, where the thread that may have held it doesn't exist."""
        self._lock = threading.RLock()
        self._is_decoding = False


def _set_or_remove[V](items: dict[bytes, V], key: bytes, value: V | None) -> None:
    if value is None:
        items.pop(key, None)
    else:
        items[key] = value


_replicas: WeakSet[Replica[Any]] = WeakSet()


def _before_fork() -> None:
    # A parent such as gunicorn's never reads, so a late child would inherit its first values.
    for replica in list(_replicas):
        replica.save_status()


def _after_fork_in_child() -> None:
    for replica in _replicas:
        replica.reset_lock()


os.register_at_fork(before=_before_fork, after_in_child=_after_fork_in_child)
