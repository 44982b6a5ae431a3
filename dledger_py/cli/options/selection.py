"""Decides which cluster the commands use, and stores the choice of `dledger use`.

Invariants:
- Options override the environment, which overrides `dledger use`.
- The user of a URL and the key of a saved secret file apply only to their own name servers.

See also: docs/reference/cluster-url.md.
"""

import os
import tempfile
from pathlib import Path

from attrs import evolve, frozen

from dledger_py.cli.terminal.output import hint
from dledger_py.readers.environment import (
    CA_VARIABLE,
    CREDENTIAL_VARIABLES,
    DEFAULT_NAME_SERVERS,
    KEY_FILE_VARIABLE,
    find_name_server_variable,
    first_set,
)
from dledger_py.values.cluster_urls import ClusterUrl, is_url, with_port


@frozen
class Selection:
    """A cluster, as the first argument of `connect` and `Admin`, and where it was specified."""

    cluster: str | ClusterUrl
    source: str
    key_file: Path | None = None
    """The cluster's secret file, if one is selected."""

    def describe(self) -> str:
        """Return the cluster as a text without a secret."""
        if self.key_file and isinstance(self.cluster, ClusterUrl) and self.cluster.user:
            return f"{self.cluster.without(credentials=True)} with the cluster key"
        return str(self.cluster)

    def without(self, *, credentials: bool, authorities: bool) -> Selection:
        if isinstance(self.cluster, str):
            return self
        url = self.cluster.without(credentials=credentials, authorities=authorities)
        return evolve(self, cluster=url)


def select(
    given: str | None = None,
    key_file: Path | None = None,
    *,
    has_credentials: bool = False,
    has_ca: bool = False,
) -> Selection:
    """Return the cluster for the options -n, --key-file, --credentials-file and --tls-ca.

    **Raises** ValueError if a URL or a secret file is invalid, or if the options contradict.
    """
    is_key_given = key_file is not None
    if key_file is None and first_set(KEY_FILE_VARIABLE):
        key_file = Path(os.environ[KEY_FILE_VARIABLE])
    of_file = read_url(key_file) if key_file else None
    has_machines = bool(of_file and of_file.name_servers)

    named = None
    if given is not None:
        named = Selection(ClusterUrl.parse(given) if is_url(given) else given, "from -n")
    elif not (is_key_given and has_machines) and (variable := find_name_server_variable()):
        named = Selection(variable[1], f"from the environment variable {variable[0]}")
        named = named.without(credentials=has_credentials or is_key_given, authorities=has_ca)
    has_user = named is not None and isinstance(named.cluster, ClusterUrl) and named.cluster.user
    if is_key_given and (has_credentials or has_user):
        raise ValueError("--key-file cannot be combined with other credentials")

    has_credentials = has_credentials or (not is_key_given and _is_set(*CREDENTIAL_VARIABLES))
    has_ca = has_ca or _is_set(CA_VARIABLE)
    if named is None and not has_machines:
        named = _saved() or Selection(str(DEFAULT_NAME_SERVERS), "the default")
        named = named.without(credentials=has_credentials or bool(key_file), authorities=has_ca)
    if of_file is None or has_user:
        assert named is not None
        return named
    of_file = of_file.without(credentials=has_credentials, authorities=has_ca)
    if named is None:
        return Selection(of_file, f"from {key_file}", key_file)
    if isinstance(named.cluster, ClusterUrl):
        url = evolve(named.cluster, user=of_file.user, secret=of_file.secret)
    else:
        from dledger_py.client.transport.routes import parse_name_servers

        url = evolve(of_file, name_servers=parse_name_servers(named.cluster))
    return Selection(url, named.source, key_file)


def read_url(key_file: Path) -> ClusterUrl:
    """Return the URL that is equivalent to a secret file. **Raises** ValueError.

    A file without machines says nothing about its cluster's addresses or TLS, and has only a key.
    """
    from dledger_py.access.cluster_keys import SERVER_USER, ClusterKeys

    keys = ClusterKeys.read(key_file)
    has_tls = bool(keys.machines and keys.authority_seeds)
    return ClusterUrl(
        tuple(map(with_port, keys.machines)),
        tls=has_tls,
        user=SERVER_USER,
        secret=keys.server_secrets[0],
        authorities=tuple(ca.identifier for ca in keys.authorities) if has_tls else (),
    )


def select_secret_file(key_file: Path) -> None:
    """Make later commands use a secret file, as `dledger use FILE` does.

    **Raises** ValueError if the file is invalid or lists no machines, and OSError if the choice
    cannot be saved.
    """
    save(str(from_secret_file(key_file).key_file))


def from_secret_file(key_file: Path) -> Selection:
    """Return the cluster that a secret file describes. **Raises** ValueError."""
    key_file = key_file.absolute()
    url = read_url(key_file)
    if not url.name_servers:
        raise ValueError(f"{key_file} lists no machines; pass it with --key-file instead")
    return Selection(url, f"from {key_file}", key_file)


def save(text: str) -> None:
    """Save addresses, a URL or an absolute path, in a file that only this user can read."""
    path = saved_path()
    path.parent.mkdir(parents=True, exist_ok=True)
    descriptor, temporary = tempfile.mkstemp(dir=path.parent)
    with open(descriptor, "w", encoding="utf-8") as file:
        file.write(text + "\n")
    os.replace(temporary, path)


def saved_path() -> Path:
    """Return the file in which `dledger use` saves its argument."""
    base = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    return Path(base) / "dledger" / "namesrv"


def _saved() -> Selection | None:
    from dledger_py.readers.text_files import NotText, read_text

    path = saved_path()
    try:
        text = read_text(path).strip()
    except FileNotFoundError:
        return None
    except NotText as error:
        raise ValueError(f"{path}, {error}. `dledger use --forget` deletes it") from None
    except OSError as error:
        hint(f"ignoring the saved address in {path}: {error.strerror}")
        return None
    try:
        if os.path.isabs(text):
            return from_secret_file(Path(text))
        cluster = ClusterUrl.parse(text) if is_url(text) else text
    except ValueError as error:
        raise ValueError(
            f"{error}. It was selected with `dledger use`, and `dledger use --forget` undoes that"
        ) from None
    return Selection(cluster, f"from {path}") if cluster else None


def _is_set(*names: str) -> bool:
    return first_set(*names) is not None
