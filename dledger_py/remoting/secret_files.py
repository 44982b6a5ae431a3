"""Reads and creates secret files, which other local users must not be able to read."""

import os
import re
from pathlib import Path
from typing import Final

from dledger_py.readers.text_files import NotText, check_private, decode_text

SIZE_MAX_BYTES: Final = 64 * 1024

_CONTENTS: Final = re.compile(r"\n|\A[\w+=-]{32,}\Z")
"""Matches a file's lines or a key, which someone has passed in place of the file's name."""


def read_secret_file(path: Path) -> str:
    """Return the text of a secret file.

    **Raises** ValueError if the file is unreadable, too large, not text, or accessible to other
    users. The message never quotes the file.
    """
    try:
        with path.open("rb") as file:
            check_private(str(path), os.fstat(file.fileno()))
            data = file.read(SIZE_MAX_BYTES + 1)
    except OSError as error:
        if _CONTENTS.search(str(path)):
            raise ValueError(
                f"cannot read the secret file: {error.strerror}; give its name, not its contents"
            ) from None
        raise ValueError(f"cannot read {path}: {error.strerror}") from error
    if len(data) > SIZE_MAX_BYTES:
        raise ValueError(f"{path} is larger than {SIZE_MAX_BYTES} bytes")
    try:
        return decode_text(data)
    except NotText as error:
        raise ValueError(f"{path}, {error}") from None


def create_secret_file(path: Path, text: str) -> None:
    """Create a file that only its owner can access.

    **Raises** OSError if the file already exists or cannot be written.
    """
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(text.encode())
        file.flush()
        os.fsync(file.fileno())
