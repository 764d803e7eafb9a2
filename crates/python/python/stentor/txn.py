"""The conditions and operations of `Client.txn`.

This moves a task, unless another program has changed it:

    moved = client.txn(
        when=[txn.value("/task/1") == "ready", txn.missing("/done/1")],
        then=[txn.delete("/task/1"), txn.put("/done/1", "ok")],
        otherwise=[txn.get("/task/1")],
    )
"""

from typing import NoReturn

from ._arguments import Data, LeaseLike, key_or_range, lease_id
from ._native import Condition, Operation, Range

__all__ = [
    "Condition",
    "Field",
    "Operation",
    "create_revision",
    "delete",
    "exists",
    "get",
    "list",
    "missing",
    "mod_revision",
    "put",
    "value",
    "version",
]


class Field[T]:
    """A field of a key. `==`, `!=`, `<` and `>` make a condition; the protocol has no others."""

    def __init__(self, name: str, key: Data | None, prefix: Data | None) -> None:
        self._name = name
        self._keys = Range(key, prefix, None, None)

    def __eq__(self, other: T) -> Condition:  # type: ignore[override]
        return Condition(self._keys, self._name, "==", other)

    def __ne__(self, other: T) -> Condition:  # type: ignore[override]
        return Condition(self._keys, self._name, "!=", other)

    def __lt__(self, other: T) -> Condition:
        return Condition(self._keys, self._name, "<", other)

    def __gt__(self, other: T) -> Condition:
        return Condition(self._keys, self._name, ">", other)

    # No value has the type of `other`, so type checkers refuse these operators too.
    def __le__(self, other: NoReturn) -> NoReturn:
        raise TypeError("the protocol has no <= or >=: write < n + 1, or > n - 1")

    __ge__ = __le__


def value(key: Data) -> Field[Data]:
    """The key's value. If the key doesn't exist, every comparison fails, even `!=`."""
    return Field("value", key, None)


def version(key: Data) -> Field[int]:
    """The number of puts since the key was created, or 0 if it doesn't exist."""
    return Field("version", key, None)


def create_revision(key: Data) -> Field[int]:
    """The revision that created the key, or 0 if it doesn't exist."""
    return Field("create_revision", key, None)


def mod_revision(key: Data | None = None, *, prefix: Data | None = None) -> Field[int]:
    """The revision of the last put of the key, or of each key with the prefix; 0 if none exists."""
    return Field("mod_revision", key, prefix)


def exists(key: Data) -> Condition:
    """Holds if the key exists."""
    return create_revision(key) > 0


def missing(key: Data) -> Condition:
    """Holds if the key doesn't exist."""
    return create_revision(key) == 0


def get(key: Data) -> Operation:
    """Reads a key. The result is a `KeyValue`, or None."""
    return Operation.get(key)


def list(
    prefix: Data | None = None, *, start: Data | None = None, end: Data | None = None
) -> Operation:
    """Reads a range of keys in a single response. The result is a list of `KeyValue`."""
    return Operation.list(Range(None, prefix, start, end))


def put(key: Data, value: Data, *, lease: LeaseLike | None = None) -> Operation:
    """Writes a key. The result is None."""
    return Operation.put(key, value, lease_id(lease))


def delete(
    key: Data | None = None,
    *,
    prefix: Data | None = None,
    start: Data | None = None,
    end: Data | None = None,
) -> Operation:
    """Deletes a key or a range of keys. The result is the number of deleted keys."""
    return Operation.delete(key_or_range(key, prefix, start, end))
