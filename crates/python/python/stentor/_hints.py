"""Tells a program that was written for python-etcd3 what to use instead."""

from typing import TYPE_CHECKING, ClassVar

CLIENT = {
    "add_watch_callback": "loop over watch(key) in a thread or task",
    "add_watch_prefix_callback": "loop over watch(prefix=...) in a thread or task",
    "delete_prefix": "use delete(prefix=...)",
    "get_all": "use list(prefix='')",
    "get_prefix": "use list(prefix=...)",
    "get_range": "use list(start=..., end=...)",
    "put_if_not_exists": "use create(key, value), which raises Conflict if the key exists",
    "status": "to check the connection, get any key",
    "transaction": "use txn(when=[...], then=[...], otherwise=[...])",
    "transactions": "use the module stentor.txn",
    "watch_once": "use watch(key).next(timeout)",
    "watch_prefix": "use events = watch(prefix=...), and events.close() to cancel it",
    "watch_prefix_once": "use watch(prefix=...).next(timeout)",
}

LEASE = {
    "refresh": "a lease renews itself; for a key that should expire, use put(key, value, ttl=...)",
    "remaining_ttl": "a lease renews itself; check its attribute alive",
}

LOCK = {
    "is_acquired": "check its attribute held",
    "refresh": "a lock renews itself",
}


class Hinting:
    """Adds advice to the `AttributeError` for some names."""

    _advice: ClassVar[dict[str, str]]

    # A type checker that saw this method would accept every misspelled attribute.
    if not TYPE_CHECKING:

        def __getattr__(self, name):
            if name not in self._advice:
                return object.__getattribute__(self, name)
            raise AttributeError(
                f"{type(self).__name__!r} object has no attribute {name!r}: {self._advice[name]}"
            )
