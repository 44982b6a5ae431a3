"""Loads the keys for signing requests from arguments, environment variables or a file.

Invariants:

* Both keys come from the same source. A source that provides only one key is an error.
* No repr or error message contains a secret key or any text from a credentials file.
"""

import json
import os
from collections.abc import Mapping
from pathlib import Path

from attrs import field, frozen

from dledger_py.client.errors import InvalidSetting
from dledger_py.readers.environment import CREDENTIAL_VARIABLES
from dledger_py.remoting.credentials_text import is_key, parse_credentials
from dledger_py.remoting.secret_files import create_secret_file, read_secret_file
from dledger_py.remoting.wire.signatures import ACCESS_KEY, SIGNATURE, compute_signature

ACCESS_KEY_VARIABLE, SECRET_KEY_VARIABLE, FILE_VARIABLE = CREDENTIAL_VARIABLES

FilePath = str | os.PathLike[str]


@frozen
class Credentials:
    """A user's access key and secret key."""

    access_key: str
    secret_key: str = field(repr=False)

    def signed(self, fields: dict[str, str], body: bytes) -> dict[str, str]:
        """Return the request's fields with the access key and signature added."""
        signed_fields = {**fields, ACCESS_KEY: self.access_key}
        signed_fields[SIGNATURE] = compute_signature(self.secret_key.encode(), signed_fields, body)
        return signed_fields

    @classmethod
    def read(cls, path: FilePath) -> Credentials:
        """Read credentials from a TOML file, which must not be readable by other users.

        **Raises** InvalidSetting if the file is unreadable, unprotected or malformed.
        """
        try:
            text = read_secret_file(Path(os.path.expanduser(path)))
        except ValueError as error:
            raise InvalidSetting(str(error)) from None
        try:
            return cls(**parse_credentials(text))
        except ValueError as error:
            raise InvalidSetting(
                f"invalid credentials file {path}: {error}",
                hint='expected the two lines access_key = "..." and secret_key = "...", '
                "including the quotes",
            ) from None

    def save(self, path: Path) -> None:
        """Create a credentials file. **Raises** OSError if *path* exists or is not writable."""
        create_secret_file(path, self.as_file())

    def as_file(self) -> str:
        """Return the contents of a credentials file, with the secret key in plain text."""
        name, secret = (
            json.dumps(key, ensure_ascii=False) for key in (self.access_key, self.secret_key)
        )
        return f"access_key = {name}\nsecret_key = {secret}\n"


def find_credentials(
    access_key: str | None, secret_key: str | None, file: FilePath | None
) -> Credentials | None:
    """Return the credentials from the first source that is set, or None.

    The sources are checked in this order: the key arguments, *file*, the keys in the environment,
    and the file named in the environment.

    **Raises** InvalidSetting if that source is incomplete or invalid.
    """
    if access_key is not None or secret_key is not None:
        return _pair({"access_key=": access_key, "secret_key=": secret_key})
    if file is not None:
        return Credentials.read(file)
    # A value that was read from a file often has a trailing newline.
    variables = {
        name: os.environ.get(name, "").rstrip("\r\n")
        for name in (ACCESS_KEY_VARIABLE, SECRET_KEY_VARIABLE)
    }
    if any(variables.values()):
        return _pair(variables)
    file = os.environ.get(FILE_VARIABLE)
    return Credentials.read(file) if file else None


def _pair(keys: Mapping[str, str | None]) -> Credentials:
    for name, key in keys.items():
        if not key:
            raise InvalidSetting(f"{name} is missing or empty; set both {' and '.join(keys)}")
        if not is_key(key):
            raise InvalidSetting(f"{name} must be a string without control characters")
    return Credentials(*map(str, keys.values()))
