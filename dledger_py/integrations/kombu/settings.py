"""Reads the transport's settings from the broker URL and the transport options."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from attrs import evolve, field, frozen

from dledger_py.client.cluster_choice import read_cluster
from dledger_py.client.shared import SharedClient
from dledger_py.readers.environment import DEFAULT_NAME_SERVERS
from dledger_py.values.cluster_urls import ClusterUrl, parse_with_options
from dledger_py.values.durations import parse_duration_s

INVISIBLE_S_MIN: Final = 1
INVISIBLE_S_MAX: Final = 300
"""The range of invisible times that `pop_consumer` accepts."""

_OPTIONS: Final = ("credentials_file", "invisible_s", "timeout_s", "tls")
_SWITCHES: Final = {"true": True, "1": True, "system": True, "false": False, "0": False}


@frozen(kw_only=True)
class Settings:
    """How to connect to a cluster. Connections with equal settings share a client."""

    cluster: ClusterUrl
    """The name servers and how to verify them, without credentials."""
    namespace: str = ""
    access_key: str | None = None
    secret_key: str | None = field(default=None, repr=False)
    credentials_file: str | None = None
    tls: Any = None
    timeout_s: float = 10.0
    invisible_s: float = 60.0

    def new_client(self) -> SharedClient:
        """Return a client that connects on first use."""
        return SharedClient(
            self.cluster,
            access_key=self.access_key,
            secret_key=self.secret_key,
            credentials_file=self.credentials_file,
            tls=self.tls,
            timeout_s=self.timeout_s,
            startup_wait_s=0,  # Kombu has its own policy for retrying a connection.
        )


@frozen
class BrokerUrl:
    """A cluster's URL with the parts that only Celery uses. It may have no hosts."""

    cluster: ClusterUrl
    namespace: str
    options: Mapping[str, str]

    @classmethod
    def parse(cls, urls: Sequence[str]) -> BrokerUrl:
        """Combine a connection's alternative URLs into one, because the client fails over itself.

        **Raises** ValueError, which never quotes a secret.
        """
        first, *others = parsed = [cls(*parse_with_options(url, _OPTIONS)) for url in urls]
        if any(url._security() != first._security() for url in others):
            raise ValueError(
                "the broker URLs differ in their scheme or options; use one URL, and separate its "
                "name servers with commas"
            )
        addresses = (address for url in parsed for address in url.cluster.name_servers)
        return evolve(first, cluster=evolve(first.cluster, name_servers=tuple(addresses)))

    def format(self, cluster: ClusterUrl, mask: str | None = None) -> str:
        """Return the text of *cluster* with this URL's namespace and options."""
        return cluster.format(mask=mask, path=self.namespace, options=self.options)

    def _security(self) -> tuple[object, ...]:
        return self.cluster.tls, self.cluster.authorities, self.options


def read_settings(
    url: BrokerUrl, user: str | None, password: str | None, options: Mapping[str, Any]
) -> Settings:
    """Combine a connection's URL, credentials and transport options.

    The URL takes precedence, except that the option `name_servers` replaces its hosts. Without any
    hosts, the cluster is the one that the environment specifies, as for `connect`.

    **Raises** ValueError if the URL or an option is invalid.
    """
    values: dict[str, Any] = {name: options[name] for name in _OPTIONS if name in options}
    values.update(url.options)
    for name in values.keys() & {"invisible_s", "timeout_s"}:
        values[name] = _seconds(name, values[name])
    if isinstance(tls := values.get("tls"), str):
        if not tls:
            raise ValueError("the option tls is empty (expected true, false or a CA file)")
        values["tls"] = _SWITCHES.get(tls.lower(), tls)
    cluster = url.cluster
    user, password = cluster.user or user, cluster.secret or password
    if hosts := options.get("name_servers"):
        addresses = tuple(hosts.split(";") if isinstance(hosts, str) else hosts)
        cluster = evolve(cluster, name_servers=addresses)
    elif not cluster.name_servers:
        cluster = _from_environment(cluster, has_ca=not isinstance(values.get("tls", True), bool))
        if cluster.user and not (user or values.get("credentials_file")):
            user, password = cluster.user, cluster.secret
    settings = Settings(
        cluster=cluster.without(credentials=True),
        namespace=url.namespace,
        access_key=user,
        secret_key=password,
        **values,
    )
    if not INVISIBLE_S_MIN <= settings.invisible_s <= INVISIBLE_S_MAX:
        raise ValueError(
            f"invisible_s must be from {INVISIBLE_S_MIN} to {INVISIBLE_S_MAX}, got"
            f" {settings.invisible_s:g}. It does not limit how long a task may run"
        )
    return settings


def _from_environment(given: ClusterUrl, *, has_ca: bool) -> ClusterUrl:
    try:
        found = read_cluster(DEFAULT_NAME_SERVERS)
    except ValueError as error:
        raise ValueError(str(error)) from None  # Kombu would retry a ClientError.
    url = found.without(authorities=has_ca) if isinstance(found, ClusterUrl) else ClusterUrl(found)
    return evolve(url, tls=url.tls or given.tls, authorities=given.authorities or url.authorities)


def _seconds(name: str, value: Any) -> float:
    try:
        seconds = parse_duration_s(value)
    except ValueError as error:
        raise ValueError(f"{name} must be a positive number of seconds: {error}") from error
    if not 0 < seconds < float("inf"):
        raise ValueError(f"{name} must be a positive number of seconds, got {value!r}")
    return seconds
