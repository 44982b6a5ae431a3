"""The credentials with which brokers and proxies sign their own requests."""

from dledger_py.access.cluster_keys import SERVER_USER, ClusterKeys
from dledger_py.access.key_file import KeyFile
from dledger_py.client.credentials import Credentials


class ServerCredentials(Credentials):
    """Credentials that follow the key file, so that open connections survive a rotation."""

    def __init__(self, key_file: KeyFile) -> None:
        super().__init__(SERVER_USER, key_file.keys.server_secrets[0])
        key_file.on_change(self._use_keys)

    def _use_keys(self, keys: ClusterKeys) -> None:
        object.__setattr__(self, "secret_key", keys.server_secrets[0])
