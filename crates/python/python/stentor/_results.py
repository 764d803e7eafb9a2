"""Results and updates. `KeyValue`, `Put` and `Delete` are in the native module."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from ._arguments import Data, Duration, seconds
from ._errors import Conflict, Error
from ._native import Delete, KeyValue, Put


class Listing(list[KeyValue]):
    """A list of pairs in key order. It compares like any other list."""

    revision: int
    """The revision at which all pairs were read. Pass it to `watch` as `after`."""
    has_more: bool
    """Whether the limit has left out pairs."""

    def __init__(
        self, pairs: Iterable[KeyValue] = (), revision: int = 0, has_more: bool = False
    ) -> None:
        super().__init__(pairs)
        self.revision = revision
        self.has_more = has_more

    def __repr__(self) -> str:
        return f"Listing({list(self)}, revision={self.revision}, has_more={self.has_more})"


@dataclass(frozen=True, slots=True)
class TxnResult:
    """The result of a transaction. It is true if all conditions held."""

    succeeded: bool
    revision: int = 0
    """The revision of the transaction, or that of the store if nothing was changed."""
    results: list[Any] = field(default_factory=list)
    """One result for each operation that ran. The functions in `stentor.txn` name their types."""

    def __bool__(self) -> bool:
        return self.succeeded


@dataclass(frozen=True, slots=True)
class Reset:
    """A list of all keys comes next. At the next `Synced`, remove your keys that it lacked."""

    position: str = field(default="", repr=False)
    """Save it before you apply the keys, so that a crash repeats the reset."""
    cause: Error | None = field(default=None, compare=False)
    """Why changes were missed, or None at a start without a position."""


@dataclass(frozen=True, slots=True)
class Gap:
    """Changes were missed. The last put or delete of each changed key follows."""

    after: int = 0
    """No change up to this revision was missed."""
    cause: Error | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True)
class Synced:
    """The updates so far add up to the content of the range at this revision."""

    position: str = field(default="", repr=False)
    """Save it to resume here. It is as confidential as the keys and values, so `repr` hides it."""
    revision: int = 0


@dataclass(frozen=True, slots=True)
class FollowStatus:
    """Whether the updates that the program has taken are up to date."""

    out_of_sync: float | None = None
    """Seconds since they were last known to be up to date, or None while they are."""
    last_error: Error | None = field(default=None, compare=False)
    """The last error, which may have been resolved since."""
    ended: bool = False
    """Whether the stream was closed, or has ended with a permanent error."""


@dataclass(frozen=True, slots=True)
class CopyStatus:
    """Whether a copy is up to date."""

    revision: int = 0
    """The revision of its values, or 0 if it has never had any."""
    out_of_sync: float | None = None
    """Seconds since they were last known to be up to date, or None while they are."""
    last_error: Error | None = field(default=None, compare=False)
    """The last error, which may have been resolved since."""
    ended: bool = False
    """Whether the copy was closed, or has ended with a permanent error."""

    def is_ready(self, grace: Duration) -> bool:
        """Whether the copy has values, hasn't ended, and was up to date at most `grace` ago.

        An outage of the store hits all programs at once. So make `grace` as long as old values
        are better than no service.
        """
        is_recent = (self.out_of_sync or 0) <= seconds("grace", grace)
        return self.revision != 0 and not self.ended and is_recent


# Plain unions, since `isinstance` refuses an alias that is declared with `type`.
Event = Put | Delete
Update = Put | Delete | Reset | Gap | Synced


def revision_or_conflict(key: Data, outcome: int | KeyValue | None) -> int:
    """Returns the revision of a conditional write, or raises `Conflict` with the current pair."""
    if isinstance(outcome, int):
        return outcome

    if outcome is None:
        conflict = Conflict(f"{key!r} doesn't exist")
    else:
        conflict = Conflict(f"{key!r} exists, and was last put at revision {outcome.mod_revision}")
    conflict.current = outcome
    raise conflict
