"""Reads which releases the release notes list, and which removals they announce."""

import re
from pathlib import Path

from dledger_py import __version__

NOTES = (Path(__file__).resolve().parents[2] / "docs/release-notes.md").read_text()
SECTIONS = dict(re.findall(r"^## (\d+\.\d+\.\d+)$(.*?)(?=^## |\Z)", NOTES, re.M | re.S))
"""The text of each release, starting with the newest."""

CURRENT = __version__.partition(".dev")[0]
PREVIOUS = next(release for release in SECTIONS if release != CURRENT)


def is_announced(names):
    """Check whether one paragraph or list item of this release's notes has all names as code.

    A single name proves little: `dledger health` does not announce the removal of `Admin.health`.
    """
    for passage in re.split(r"\n\n|\n(?=- )", SECTIONS.get(CURRENT, "")):
        code = " ".join(re.findall(r"`[^`]+`", passage))
        if set(names) <= set(re.findall(r"[\w-]+", code)):
            return True
    return False
