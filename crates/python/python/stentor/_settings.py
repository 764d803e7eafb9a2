"""How both kinds of client are created."""

from collections.abc import Iterable
from dataclasses import asdict, dataclass
from os import PathLike
from typing import NoReturn, Self

from . import _hints
from ._arguments import Data, Duration, call_timeout, positive_seconds
from ._contexts import KeptAlive, Releasable
from ._native import Builder, Source


@dataclass(frozen=True, kw_only=True)
class Tls:
    """The PEM files for TLS. Without any, the client trusts the system's authorities."""

    cert_dir: str | PathLike[str] | None = None
    """A directory with `ca.crt`, `tls.crt` and `tls.key`, instead of the next three."""
    ca: str | PathLike[str] | None = None
    """The authorities to trust, instead of the system's."""
    cert: str | PathLike[str] | None = None
    """The client's certificate."""
    key: str | PathLike[str] | None = None
    """The key of that certificate."""
    server_name: str | None = None
    """The name that servers' certificates must have, instead of the host of each endpoint."""

    def __post_init__(self) -> None:
        if (self.cert is None) != (self.key is None):
            raise ValueError("pass cert and key together")
        if self.cert_dir is not None and (self.ca is not None or self.cert is not None):
            raise ValueError("pass either cert_dir or single files, not both")


def _endpoint_list(endpoints: str | Iterable[str]) -> list[str]:
    listed = endpoints.split(",") if isinstance(endpoints, str) else list(endpoints)
    if not all(isinstance(endpoint, str) for endpoint in listed):
        raise TypeError("each endpoint must be a str, such as '127.0.0.1:2379'")
    return [endpoint.strip() for endpoint in listed if endpoint.strip()]


def _login(user: str | None, password: str | None, token: str | None) -> tuple[str, str] | None:
    if user is None and password is None:
        return None
    if user is None or password is None or token is not None:
        raise ValueError("pass either both user and password, or a token")
    return user, password


class BaseClient(Releasable, _hints.Hinting):
    _advice = _hints.CLIENT

    def __init__(
        self,
        endpoints: str | Iterable[str] = "127.0.0.1:2379",
        *,
        user: str | None = None,
        password: str | None = None,
        token: str | None = None,
        tls: Tls | None = None,
        timeout: Duration | None = 5,
        connect_timeout: Duration = 2,
        name: str = "",
        namespace: Data = "",
        accept_replaced_cluster: bool = False,
    ) -> None:
        """Creates a client, which connects on first use.

        Args:
            endpoints: The members as `host:port` or URLs, in a list or separated by commas.
            user: The user to log in as. The client logs in again when its token expires.
            password: The user's password.
            token: A signed token to use instead. It is never renewed.
            tls: Encrypts the connections. Endpoints with `https://` imply `Tls()`.
            timeout: The seconds that a call may take with all its retries, or None for no limit.
            connect_timeout: The seconds that one attempt to connect may take.
            name: The program's name, such as `billing/1.4`, for `stentorctl watchers`.
            namespace: A prefix that is added to all keys, and removed from those in results.
            accept_replaced_cluster: Moves to any cluster that takes the place of the client's
                own, such as a restored etcd or an empty store, instead of raising `OtherCluster`.

        Raises:
            ValueError: An endpoint or another setting is invalid.
            TlsError: A file of `tls` is missing or invalid.
        """
        endpoints = _endpoint_list(endpoints)
        if not isinstance(tls, Tls | None):
            raise TypeError(
                f"tls must be stentor.Tls() or stentor.Tls(ca=...), not {type(tls).__name__}"
            )
        if tls is None and any(endpoint.startswith("https://") for endpoint in endpoints):
            tls = Tls()

        builder = Builder(
            endpoints,
            _login(user, password, token),
            token,
            None if tls is None else asdict(tls),
            call_timeout(timeout),
            positive_seconds("connect_timeout", connect_timeout),
        )
        self._build(builder, name, namespace, accept_replaced_cluster)

    @classmethod
    def from_env(
        cls, *, name: str = "", namespace: Data = "", accept_replaced_cluster: bool = False
    ) -> Self:
        """Creates a client with the settings in the variables that `stentorctl` reads.

        These include `ETCDCTL_ENDPOINTS`; `ETCDCTL_CERT_DIR`, or `ETCDCTL_CACERT`, `ETCDCTL_CERT`
        and `ETCDCTL_KEY`; `ETCDCTL_USER` and `ETCDCTL_PASSWORD`; and `ETCDCTL_COMMAND_TIMEOUT`.
        The arguments and exceptions are those of the constructor. To set the timeout in the
        program, use `from_env().with_timeout(seconds)`.
        """
        client = cls.__new__(cls)
        client._build(Builder.from_env(), name, namespace, accept_replaced_cluster)
        return client

    def _build(
        self, builder: Builder, name: str, namespace: Data, accept_replaced_cluster: bool
    ) -> None:
        self._native = builder.build(name, namespace, accept_replaced_cluster)
        self._kept_alive = KeptAlive(self._native)

    def with_timeout(self, timeout: Duration | None) -> Self:
        """Returns this client with another timeout in seconds. Closing either closes both."""
        client = object.__new__(type(self))
        vars(client).update(vars(self))
        client._native = self._native.with_timeout(call_timeout(timeout))
        return client

    def _release(self) -> Source | None:
        self._kept_alive.end_with_client()
        return self._native.close()

    def __reduce__(self) -> NoReturn:
        raise TypeError("a client can't be pickled or copied: create one in each process")

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {','.join(self._native.endpoints)}>"
