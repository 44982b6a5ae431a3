"""The secret that the servers of a cluster share.

Servers use the secret to sign their requests to each other. They also use it to encrypt user
secrets, so that logs, snapshots and backups contain no secrets in plain text.

The key file, which the manual also calls the secret file, has these kinds of lines:

    KEY                 The first key signs and encrypts. All keys are accepted, so that a key can
                        be rotated one server at a time.
    next KEY            A key that is accepted, and that a rotation is about to put first.
    retired KEY         An earlier key. It only decrypts, so older users and backups still work.
    authority SEED      A certificate authority. The first one issues, and all are trusted.
    replaces HASH       The fingerprint that the file had before the latest step of a rotation.
    rotating PURPOSE    A rotation has started, and is not known to have reached every server.
    machines HOST ...   The machines that `dledger machine init` was given.
    # TEXT              A comment.

A separate key for each purpose is derived with HMAC-SHA256.
"""

from __future__ import annotations

import hmac
import re
import secrets
from base64 import b64decode, b64encode
from collections.abc import Sequence
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Final

from attrs import field, frozen

from dledger_py.remoting.secret_files import create_secret_file, read_secret_file

if TYPE_CHECKING:
    from dledger_py.authority import Authority

SERVER_USER: Final = "dledger:server"
"""The access key that servers use, which grants all permissions. The colon keeps it from clashing
with a user name.
"""

OUTDATED_KEY_FILE: Final = (
    "authentication failed: this copy of the secret file is outdated, because the cluster key has"
    " been rotated; copy the current file from any server"
)

KEY_CHARS_MIN: Final = 32
_NONCE_BYTES: Final = 12
_FINGERPRINT_CHARS: Final = 16
_RECOGNISED_KEYS_MAX: Final = 4  # Each costs a signature for a request that is not authenticated.
_HOST: Final = re.compile(r"[\w.:%\[\]-]+")

_SECRET_KINDS: Final = ("key", "next", "retired", "authority")
_SEALED_FILE: Final = "dledger:key file"  # It takes the place of a user name, which has no colon.
_COMMENT: Final = (
    "# This file gives full access to a dledger cluster. Keep it secret, and keep a copy."
)


def new_secret() -> str:
    """Return a random text for use as a key or as the seed of a certificate authority."""
    return secrets.token_urlsafe(32)


@frozen
class ClusterKeys:
    """The contents of one key file."""

    keys: tuple[bytes, ...] = field(repr=False)
    retired_keys: tuple[bytes, ...] = field(default=(), kw_only=True, repr=False)
    authority_seeds: tuple[str, ...] = field(default=(), kw_only=True, repr=False)
    machines: tuple[str, ...] = field(default=(), kw_only=True)
    has_next_key: bool = field(default=False, kw_only=True)
    """Whether the last of `keys` is from a `next` line."""
    replaces: str = field(default="", kw_only=True)
    rotating: str = field(default="", kw_only=True)

    @classmethod
    def read(cls, path: Path) -> ClusterKeys:
        """Read a key file. **Raises** ValueError if it is unreadable or invalid."""
        text = read_secret_file(path)
        try:
            return cls.parse(text)
        except ValueError as error:
            raise ValueError(f"invalid key file {path}: {error}") from None

    @classmethod
    def parse(cls, text: str) -> ClusterKeys:
        """Parse the text of a key file. **Raises** ValueError, which never quotes the text."""
        values: dict[str, list[str]] = {
            kind: [] for kind in (*_SECRET_KINDS, "machines", "replaces", "rotating")
        }
        for number, line in enumerate(text.splitlines(), 1):
            words = line.split()
            if not words or words[0] == "#":
                continue
            if words[0].startswith("#"):  # This could be a comment or a key.
                raise ValueError(f"line {number}: a comment must start with # and a space")
            kind = words.pop(0) if words[0] in values else "key"
            if kind == "machines" and not all(map(_HOST.fullmatch, words)):
                raise ValueError(
                    f"line {number}: separate the machines with spaces, without commas, quotes "
                    "or a comment"
                )
            if kind in _SECRET_KINDS and any(len(word) < KEY_CHARS_MIN for word in words):
                raise ValueError(
                    f"the key on line {number} is shorter than {KEY_CHARS_MIN} characters; "
                    "create a key with `dledger access keygen`"
                )
            values[kind] += words
        if not values["key"]:
            raise ValueError("it has no key; run `dledger access keygen`")
        if len(values["next"]) > 1:
            raise ValueError("it has more than one `next` key")
        return cls(
            tuple(key.encode() for key in values["key"] + values["next"]),
            retired_keys=tuple(key.encode() for key in values["retired"]),
            authority_seeds=tuple(values["authority"]),
            has_next_key=bool(values["next"]),
            replaces="".join(values["replaces"]),
            rotating="".join(values["rotating"]),
            machines=tuple(values["machines"]),
        )

    @classmethod
    def create(cls, path: Path, machines: Sequence[str] = ()) -> ClusterKeys:
        """Create a key file with a new key and a new certificate authority.

        **Raises** OSError if the file exists or cannot be written.
        """
        keys = cls(
            (new_secret().encode(),), authority_seeds=(new_secret(),), machines=tuple(machines)
        )
        create_secret_file(path, keys.text)
        return keys

    @property
    def text(self) -> str:
        """The text of the key file, including its secrets."""
        lines = [
            _COMMENT,
            *([f"machines {' '.join(self.machines)}"] if self.machines else []),
            *self._secret_lines(),
            *([f"replaces {self.replaces}"] if self.replaces else []),
            *([f"rotating {self.rotating}"] if self.rotating else []),
        ]
        return "\n".join(lines) + "\n"

    @cached_property
    def fingerprint(self) -> str:
        """A hash that is equal for files with the same keys and authorities in the same roles."""
        digest = hmac.digest("\n".join(self._secret_lines()).encode(), b"key file", "sha256")
        return digest.hex()[:_FINGERPRINT_CHARS]

    @property
    def key_id(self) -> str:
        """A hash that identifies the key that signs and encrypts. It is not secret."""
        return _key_id(self.keys[0])

    def has_used(self, key_id: str) -> bool:
        """Check whether this is the `key_id` of the file, or of an earlier version of it."""
        return any(_key_id(key) == key_id for key, stage in self._stages().items() if stage)

    def _secret_lines(self) -> list[str]:
        keys = [key.decode() for key in self.keys]
        authorities = [f"authority {seed}" for seed in self.authority_seeds]
        if self.has_next_key:
            keys[-1] = f"next {keys[-1]}"
        return [*keys, *(f"retired {key.decode()}" for key in self.retired_keys), *authorities]

    def can_replace(self, other: ClusterKeys) -> bool:
        """Check whether these are the secrets of *other*, or a later state of them.

        A rotation only adds keys and advances them, and it is the only way to drop an authority.
        """
        own, others = self._stages(), other._stages()
        if own == others:
            return set(other.authority_seeds) <= set(self.authority_seeds)
        return all(own.get(key, -1) >= stage for key, stage in others.items())

    def _stages(self) -> dict[bytes, int]:
        """Return how far each key has advanced: next, signing, only accepted, and then retired."""
        stages = dict.fromkeys(self.retired_keys, 3) | dict.fromkeys(self.keys, 2)
        if self.has_next_key:
            stages[self.keys[-1]] = 0
        return stages | {self.keys[0]: 1}

    def seal(self) -> bytes:
        """Return the file's text, encrypted with its first key for delivery to a server."""
        return self.encrypt(_SEALED_FILE, self.text).encode()

    def unseal(self, sealed: bytes) -> ClusterKeys:
        """Reverse `seal`. **Raises** ValueError unless an accepted key encrypted a valid file."""
        text = ClusterKeys(self.keys).decrypt(_SEALED_FILE, sealed.decode())
        if text is None:
            raise ValueError("the new key file is not encrypted with a key of this server")
        return self.parse(text.decode())

    @cached_property
    def authorities(self) -> tuple[Authority, ...]:
        """The cluster's certificate authorities. The first one issues new certificates."""
        from dledger_py.authority import Authority

        return tuple(map(Authority, self.authority_seeds))

    @property
    def server_secrets(self) -> list[str]:
        """The secret keys of `SERVER_USER`. Servers sign with the first one."""
        return [key.hex() for key in self._derive_keys(b"requests")]

    @cached_property
    def retired_server_secrets(self) -> list[str]:
        """The latest former `server_secrets`. They grant nothing, but identify an outdated file."""
        return ClusterKeys(self.retired_keys[:_RECOGNISED_KEYS_MAX]).server_secrets

    @cached_property
    def forwarding_secrets(self) -> tuple[bytes, ...]:
        """The keys for signing a forwarded request's origin. Members sign with the first key."""
        return tuple(self._derive_keys(b"forwarding"))

    @cached_property
    def member_secrets(self) -> tuple[bytes, ...]:
        """The keys that members prove to each other on the peer port. Any shared one suffices."""
        return tuple(self._derive_keys(b"members"))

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
        for key in self.keys + self.retired_keys:
            cipher_key = hmac.digest(key, b"secrets", "sha256")
            try:
                return key, AESGCM(cipher_key).decrypt(nonce, ciphertext, user.encode())
            except InvalidTag:
                continue
        return None

    def _derive_keys(self, purpose: bytes) -> list[bytes]:
        return [hmac.digest(key, purpose, "sha256") for key in self.keys]


def _key_id(key: bytes) -> str:
    return hmac.digest(key, b"key id", "sha256").hex()[:_FINGERPRINT_CHARS]
