"""The types of arguments, and the conversions that the native module leaves to Python."""

import warnings
from collections.abc import Iterable
from datetime import timedelta
from typing import Protocol

from ._native import Condition, Operation, Range

type Data = str | bytes | bytearray
type Duration = float | timedelta

# The longest TTL that servers grant, about 285 years. As a timeout, it means no limit.
_LONGEST_SECONDS = 9e9


class HasId(Protocol):
    """A `Lease` or an `AsyncLease`."""

    @property
    def id(self) -> int: ...


type LeaseLike = HasId | int


def seconds(name: str, time: Duration) -> float:
    if isinstance(time, timedelta):
        time = time.total_seconds()
    if isinstance(time, bool) or not isinstance(time, int | float):
        raise TypeError(f"{name} must be seconds or a timedelta, not {type(time).__name__}")
    # This form refuses NaN too.
    if not time >= 0:
        raise ValueError(f"{name} must be at least 0 seconds, not {time}")
    return min(time, _LONGEST_SECONDS)


def positive_seconds(name: str, time: Duration) -> float:
    checked = seconds(name, time)
    if checked == 0:
        raise ValueError(f"{name} must be more than 0 seconds")
    return checked


def call_timeout(timeout: Duration | None) -> float | None:
    return None if timeout is None else positive_seconds("timeout", timeout)


def wait_timeout(timeout: Duration | None) -> float | None:
    return None if timeout is None else seconds("timeout", timeout)


def optional_ttl(ttl: Duration | None) -> float | None:
    return None if ttl is None else positive_seconds("ttl", ttl)


def lease_id(lease: LeaseLike | None) -> int | None:
    if lease is None or isinstance(lease, int):
        return lease
    if not hasattr(lease, "id"):
        raise TypeError(f"lease must be a lease or its id, not {type(lease).__name__}")
    return lease.id


def key_or_range(
    key: Data | None, prefix: Data | None, start: Data | None, end: Data | None
) -> Range:
    if isinstance(prefix, bool):
        raise TypeError("prefix takes the place of the key: write prefix='/some/keys/'")

    # A subscriber of such a key would be told that it has no keys, and might stop all its work.
    if isinstance(key, str) and key.endswith("/"):
        warnings.warn(
            f"{key!r} selects a single key: write prefix={key!r} for the keys below it, "
            "or pass bytes if you mean that key",
            stacklevel=3,
        )
    return Range(key, prefix, start, end)


def position(resume: str | None) -> str | None:
    if not isinstance(resume, str | None):
        raise TypeError(
            f"resume must be the str from an update's position, not {type(resume).__name__}"
        )
    return resume


def txn_parts(
    when: Iterable[Condition], then: Iterable[Operation], otherwise: Iterable[Operation]
) -> tuple[list[Condition], list[Operation], list[Operation]]:
    if any(isinstance(part, Condition | Operation) for part in (when, then, otherwise)):
        raise TypeError("when, then and otherwise are lists: write then=[txn.put(key, value)]")
    return list(when), list(then), list(otherwise)
