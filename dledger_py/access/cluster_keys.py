"""The secret that the servers of a cluster share.

Servers use the secret to sign their requests to each other. They also use it to encrypt user
secrets, so that logs, snapshots and backups contain no secrets in plain text.

The key file has one key per line. The first key is used for signing and encryption, but all keys
are accepted, so a key can be rotated one server at a time. A separate key for each purpose is
derived with HMAC-SHA256.
"""

import hmac
import secrets
from base64 import b64decode, b64encode
from functools import cached_property
from pathlib import Path
from typing import Final

from attrs import field, frozen

from dledger_py.remoting.secret_files import create_secret_file, read_secret_file

SERVER_USER: Final = "dledger:server"
"""The access key that servers use, which grants all permissions. The colon keeps it from clashing
with a user name.
"""

KEY_CHARS_MIN: Final = 32
_NONCE_BYTES: Final = 12


@frozen
class ClusterKeys:
    """The keys from one key file."""

    _keys: tuple[bytes, ...] = field(repr=False)

    @classmethod
    def read(cls, path: Path) -> "ClusterKeys":
        """Read a key file. **Raises** ValueError if it is unreadable or invalid."""
        text = read_secret_file(path)
        for number, line in enumerate(text.splitlines(), 1):
            if any(len(key) < KEY_CHARS_MIN for key in line.split()):
                raise ValueError(
                    f"invalid key file {path}: the key on line {number} is shorter than "
                    f"{KEY_CHARS_MIN} characters; create a key with `dledger access keygen`"
                )
        keys = text.split()
        if not keys:
            raise ValueError(f"key file {path} is empty; run `dledger access keygen`")
        return cls(tuple(key.encode() for key in keys))

    @classmethod
    def create(cls, path: Path) -> "ClusterKeys":
        """Create a key file. **Raises** OSError if the file exists or cannot be written."""
        create_secret_file(path, secrets.token_urlsafe(32) + "\n")
        return cls.read(path)

    @property
    def server_secrets(self) -> list[str]:
        """The secret keys of `SERVER_USER`. Servers sign with the first one."""
        return [key.hex() for key in self._derive_keys(b"requests")]

    @cached_property
    def forwarding_secrets(self) -> tuple[bytes, ...]:
        """The keys for signing a forwarded request's origin. Members sign with the first key."""
        return tuple(self._derive_keys(b"forwarding"))

    def encrypt(self, user: str, secret: str) -> str:
        """Encrypt a user's secret for storage.

        The result is the Base64 encoding of a nonce followed by the AES-256-GCM ciphertext.
        """
        # Importing lazily saves 8 MB of memory in clusters without access control.
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        nonce = secrets.token_bytes(_NONCE_BYTES)
        cipher = AESGCM(self._derive_keys(b"secrets")[0])
        return b64encode(nonce + cipher.encrypt(nonce, secret.encode(), user.encode())).decode()

    def decrypt(self, user: str, encrypted_secret: str) -> bytes | None:
        """Decrypt a user's secret, or return None if it was encrypted with an unknown key."""
        opened = self._open(user, encrypted_secret)
        return opened[1] if opened else None

    def secret_fingerprint(self, user: str, encrypted_secret: str) -> str:
        """Return a value that is equal for all ciphertexts of one user's secret under one key.

        It does not depend on the order of the keys, which varies during a rotation. Without the
        key, it cannot be used to test a guess.
        """
        opened = self._open(user, encrypted_secret)
        if opened is None:
            return encrypted_secret
        key, secret = opened
        own_key = hmac.digest(key, b"fingerprints", "sha256")
        return hmac.digest(own_key, user.encode() + b"\0" + secret, "sha256").hex()

    def _open(self, user: str, encrypted_secret: str) -> tuple[bytes, bytes] | None:
        """Return the key that encrypted a secret, and the secret."""
        from cryptography.exceptions import InvalidTag
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        raw = b64decode(encrypted_secret)
        nonce, ciphertext = raw[:_NONCE_BYTES], raw[_NONCE_BYTES:]
        for key, cipher_key in zip(self._keys, self._derive_keys(b"secrets"), strict=True):
            try:
                return key, AESGCM(cipher_key).decrypt(nonce, ciphertext, user.encode())
            except InvalidTag:
                continue
        return None

    def _derive_keys(self, purpose: bytes) -> list[bytes]:
        return [hmac.digest(key, purpose, "sha256") for key in self._keys]
