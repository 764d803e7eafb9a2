from typing import Any, Self, disjoint_base, final

from ._arguments import Data
from ._errors import Error

__all__ = [
    "VERSION",
    "Builder",
    "Client",
    "Condition",
    "Delete",
    "FollowState",
    "KeyValue",
    "Lease",
    "Notifier",
    "Operation",
    "Ownership",
    "Put",
    "Range",
    "Reflector",
    "Registration",
    "Source",
    "pause_runtime",
    "resume_runtime",
    "subscribe_to_log",
]

VERSION: str

type _TxnParts = tuple[list[Condition], list[Operation], list[Operation]]

@disjoint_base
class KeyValue:
    """A key with its value."""

    __match_args__ = ("key", "value", "mod_revision", "create_revision", "version", "lease")
    def __new__(
        cls,
        key: Data,
        value: Data,
        mod_revision: int = ...,
        create_revision: int = ...,
        version: int = ...,
        lease: int | None = None,
    ) -> Self: ...
    @property
    def key(self) -> bytes: ...
    @property
    def value(self) -> bytes: ...
    @property
    def mod_revision(self) -> int:
        """The revision of the key's last change."""
    @property
    def create_revision(self) -> int:
        """The revision that created the key."""
    @property
    def version(self) -> int:
        """The number of puts since the key was created."""
    @property
    def lease(self) -> int | None:
        """The id of the lease whose end deletes the key, if it has one."""

@final
class Put(KeyValue):
    """The key has this value now."""

    __match_args__ = (
        "key",
        "value",
        "mod_revision",
        "create_revision",
        "version",
        "lease",
        "previous",
    )
    def __new__(
        cls,
        key: Data,
        value: Data,
        mod_revision: int = ...,
        create_revision: int = ...,
        version: int = ...,
        lease: int | None = None,
        previous: KeyValue | None = None,
    ) -> Self: ...
    @property
    def previous(self) -> KeyValue | None:
        """The replaced pair, if the watch has asked for it and the store still has it."""

@final
class Delete:
    """The key is gone."""

    __match_args__ = ("key", "mod_revision", "previous")
    def __new__(
        cls, key: Data, mod_revision: int = ..., previous: KeyValue | None = None
    ) -> Self: ...
    @property
    def key(self) -> bytes: ...
    @property
    def mod_revision(self) -> int:
        """The revision of the delete, or of the list that lacked the key."""
    @property
    def previous(self) -> KeyValue | None:
        """The deleted pair, if the watch has asked for it and the store still has it."""

@final
class Range:
    def __new__(
        cls, key: Data | None, prefix: Data | None, start: Data | None, end: Data | None
    ) -> Self: ...

@final
class Condition:
    """A condition of a transaction."""

    def __new__(cls, range: Range, field: str, operator: str, other: object) -> Self: ...
    def __bool__(self) -> bool: ...

@final
class Operation:
    """An operation of a transaction."""

    @staticmethod
    def get(key: Data) -> Operation: ...
    @staticmethod
    def list(range: Range) -> Operation: ...
    @staticmethod
    def put(key: Data, value: Data, lease: int | None) -> Operation: ...
    @staticmethod
    def delete(range: Range) -> Operation: ...

@final
class Notifier:
    def __new__(cls) -> Self: ...
    def fileno(self) -> int: ...
    def is_inherited(self) -> bool: ...
    def take(self) -> list[int]: ...

@final
class Source:
    def poll(self, notifier: Notifier | None = None) -> Any: ...
    def id(self) -> int: ...
    def close(self) -> None: ...

@final
class FollowState:
    def checkpoint(self) -> str | None: ...
    def status(self) -> tuple[float | None, Error | None, bool]: ...

@final
class Reflector:
    def is_inherited(self) -> bool: ...
    def covers(self, key: Data) -> bool: ...
    def take_all(self) -> list[tuple[bytes, list[KeyValue]]] | None: ...
    def take_changes(self) -> list[tuple[bytes, list[KeyValue]]]: ...
    def signals(self) -> Source: ...
    def wait(self, revision: int) -> Source: ...
    def status(self) -> tuple[int, float | None, Error | None, bool]: ...

@final
class Lease:
    @property
    def id(self) -> int: ...
    @property
    def ttl(self) -> float: ...
    def is_alive(self) -> bool: ...
    def lost(self) -> Source: ...
    def release(self) -> Source | None: ...

@final
class Registration:
    @property
    def key(self) -> bytes: ...
    def update(self, value: Data) -> Source: ...
    def release(self) -> Source | None: ...

@final
class Ownership:
    @property
    def key(self) -> bytes: ...
    @property
    def fence(self) -> int: ...
    @property
    def lease(self) -> int: ...
    def is_held(self) -> bool: ...
    def lost(self) -> Source: ...
    def txn(self, parts: _TxnParts) -> Source: ...
    def release(self) -> Source | None: ...

@final
class Builder:
    def __new__(
        cls,
        endpoints: list[str],
        login: tuple[str, str] | None,
        token: str | None,
        tls: dict[str, Any] | None,
        timeout: float | None,
        connect_timeout: float,
    ) -> Self: ...
    @staticmethod
    def from_env() -> Builder: ...
    def build(self, name: str, namespace: Data, accept_replaced_cluster: bool) -> Client: ...

@final
class Client:
    @property
    def endpoints(self) -> list[str]: ...
    def with_timeout(self, timeout: float | None) -> Client: ...
    def close(self) -> Source | None: ...
    def get(self, key: Data, revision: int | None, serializable: bool) -> Source: ...
    def list(
        self,
        range: Range,
        revision: int | None,
        keys_only: bool,
        limit: int | None,
        after_key: Data | None,
    ) -> Source: ...
    def scan(
        self, range: Range, revision: int | None, keys_only: bool, page_size: int | None
    ) -> Source: ...
    def count(self, range: Range) -> Source: ...
    def put(self, key: Data, value: Data, lease: int | None, ttl: float | None) -> Source: ...
    def replace(
        self, key: Data, value: Data, mod_revision: int, lease: int | None, ttl: float | None
    ) -> Source: ...
    def delete(self, range: Range) -> Source: ...
    def delete_unchanged(self, key: Data, mod_revision: int) -> Source: ...
    def txn(self, parts: _TxnParts) -> Source: ...
    def watch(self, range: Range, after: int | None, previous: bool) -> tuple[Source, Source]: ...
    def follow(self, range: Range, resume: str | None) -> tuple[Source, FollowState]: ...
    def reflect(self, range: Range) -> Reflector: ...
    def lease(self, ttl: float) -> Source: ...
    def register(self, key: Data, value: Data, ttl: float) -> Source: ...
    def lock(self, name: Data, ttl: float, timeout: float | None) -> Source: ...
    def campaign(self, name: Data, value: Data, ttl: float, timeout: float | None) -> Source: ...
    def leader(self, name: Data) -> Source: ...
    def observe(self, name: Data) -> Source: ...

def pause_runtime() -> None: ...
def resume_runtime() -> None: ...
def subscribe_to_log() -> Source | None: ...
