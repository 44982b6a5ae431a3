"""Reads the cluster's address from the environment, for programs and the command line."""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from dledger_py.readers.text_files import read_file
from dledger_py.values.cluster_urls import ClusterUrl, is_url


class _Default(str):
    """A type of its own, so that `is` tells an omitted argument from the same address."""

    __slots__ = ()


DEFAULT_NAME_SERVERS: Final[str] = _Default("127.0.0.1:9876")

URL_VARIABLE: Final = "DLEDGER_URL"
NAMESRV_VARIABLE: Final = "DLEDGER_NAMESRV"
NAME_SERVER_VARIABLES: Final = (URL_VARIABLE, NAMESRV_VARIABLE, "NAMESRV_ADDR")
"""The variables in order of precedence. NAMESRV_ADDR is the one that Apache's programs read."""

CREDENTIAL_VARIABLES: Final = (
    "DLEDGER_ACCESS_KEY",
    "DLEDGER_SECRET_KEY",
    "DLEDGER_CREDENTIALS_FILE",
)
CA_VARIABLE: Final = "DLEDGER_TLS_CA"
KEY_FILE_VARIABLE: Final = "DLEDGER_KEY_FILE"
"""The cluster's secret file. Only the commands read this variable."""


def name_servers_from_environment(default: str = str(DEFAULT_NAME_SERVERS)) -> str | ClusterUrl:
    """Return `DLEDGER_URL`, or else `DLEDGER_NAMESRV`, or else `NAMESRV_ADDR`, or else *default*.

    A URL is returned as a `ClusterUrl`, which `connect` accepts and which hides its secret. The
    `dledger` command reads the same variables. An empty variable counts as not set.

    **Raises** ValueError if the URL is malformed, or if another variable contradicts it.
    """
    variable = find_name_server_variable()
    return variable[1] if variable else default


def find_name_server_variable() -> tuple[str, str | ClusterUrl] | None:
    """Return the name and the value of the first variable that is set. **Raises** ValueError."""
    name = first_set(*NAME_SERVER_VARIABLES)
    if name is None:
        return None
    text = os.environ[name].strip()
    if name != URL_VARIABLE and not is_url(text):
        return name, text
    try:
        url = ClusterUrl.parse(text)
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None
    for part, rival in (
        ("the name servers", name == URL_VARIABLE and _names_other_servers(url)),
        ("the credentials", url.user and first_set(*CREDENTIAL_VARIABLES)),
        ("the CA", url.authorities and _names_other_authority(url)),
    ):
        if rival:
            raise ValueError(f"{name} and {rival} both specify {part}; unset one of them")
    return name, url


def first_set(*names: str) -> str | None:
    """Return the name of the first of these variables that is not empty."""
    return next((name for name in names if os.environ.get(name, "").strip()), None)


def _names_other_servers(url: ClusterUrl) -> str | None:
    """Return the older variable's name if it has an address that the URL lacks."""
    addresses = os.environ.get(NAMESRV_VARIABLE, "").replace(",", " ").replace(";", " ").split()
    return None if set(addresses) <= set(url.name_servers) else NAMESRV_VARIABLE


def _names_other_authority(url: ClusterUrl) -> str | None:
    """Return the CA variable's name if it is set, and its file has none of the URL's CAs."""
    if first_set(CA_VARIABLE) is None:
        return None
    from dledger_py.authority import identifiers_in

    with suppress(OSError, ValueError):
        if set(url.authorities) & set(identifiers_in(read_file(Path(os.environ[CA_VARIABLE])))):
            return None
    return CA_VARIABLE
