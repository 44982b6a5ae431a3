"""Combines a cluster's URL with the other arguments of `connect` and with the environment.

Invariants:
- An argument overrides the environment. Two arguments or two variables that specify the same thing
  are refused.
- The user and the CA of a URL apply only to that URL's name servers.
- Nothing turns off the TLS that a `dledgers://` URL requires.

See also: docs/reference/cluster-url.md.
"""

from collections.abc import Sequence

from attrs import field, frozen

from dledger_py.client.credentials import FilePath
from dledger_py.client.errors import InvalidAddress, InvalidSetting
from dledger_py.client.transport.routes import parse_name_servers
from dledger_py.client.transport.tls import Tls, find_context
from dledger_py.readers.environment import DEFAULT_NAME_SERVERS, name_servers_from_environment
from dledger_py.values.cluster_urls import ClusterUrl, is_url

Cluster = str | Sequence[str] | ClusterUrl
"""A cluster's URL, or the addresses of its name servers."""


@frozen
class ClusterChoice:
    """The arguments of `connect` that are equivalent to a URL and the arguments beside it."""

    name_servers: tuple[str, ...]
    access_key: str | None
    secret_key: str | None = field(repr=False)
    tls: Tls


def choose_cluster(
    cluster: Cluster,
    access_key: str | None = None,
    secret_key: str | None = None,
    credentials_file: FilePath | None = None,
    tls: Tls = None,
) -> ClusterChoice:
    """Return the addresses, credentials and TLS setting that these arguments select.

    **Raises** InvalidAddress if the URL or an address is malformed, and InvalidSetting if the
    arguments contradict each other.
    """
    has_credentials = (access_key, secret_key, credentials_file) != (None, None, None)
    has_ca = tls is not None and not isinstance(tls, bool)
    url = read_cluster(cluster)
    if not isinstance(url, ClusterUrl):
        return ClusterChoice(url, access_key, secret_key, tls)
    if cluster is DEFAULT_NAME_SERVERS:
        url = url.without(credentials=has_credentials, authorities=has_ca)
    if url.user and has_credentials:
        raise InvalidSetting(f"{url} has a user, so do not pass other credentials as well")
    if url.authorities and has_ca:
        raise InvalidSetting(f"{url} identifies the CA, so do not pass another one as well")
    if url.tls and tls is False:
        raise InvalidSetting(f"{url} requires TLS, which contradicts tls=False")
    if url.user:
        access_key, secret_key = url.user, url.secret
    if url.tls and not has_ca:
        tls = find_context(True, url.authorities)
    return ClusterChoice(parse_name_servers(url.name_servers), access_key, secret_key, tls)


def read_cluster(cluster: Cluster) -> ClusterUrl | tuple[str, ...]:
    """Parse the first argument of `connect`, or its default. **Raises** InvalidAddress."""
    try:
        if cluster is DEFAULT_NAME_SERVERS:
            cluster = name_servers_from_environment()
        if isinstance(cluster, str) and is_url(cluster):
            cluster = ClusterUrl.parse(cluster)
    except ValueError as error:
        raise InvalidAddress(str(error)) from None
    return cluster if isinstance(cluster, ClusterUrl) else parse_name_servers(cluster)
