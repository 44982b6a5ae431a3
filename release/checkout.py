"""The state of the checkout, as Git reports it."""

import subprocess
from pathlib import Path

from attrs import frozen


class CheckoutChanged(Exception):
    """Fatal: the files are not those of the commit on which the run started."""


@frozen(kw_only=True)
class Checkout:
    root: Path
    commit: str
    is_clean: bool
    """Whether everything was committed, including new files."""

    @classmethod
    def read(cls, root: Path) -> Checkout:
        return cls(root=root, commit=_head(root), is_clean=not _git(root, "status", "--porcelain"))

    def check_unchanged(self) -> None:
        """**Raises** CheckoutChanged. New files do not count, because parts create some."""
        edited = _git(self.root, "status", "--porcelain", "--untracked-files=no")
        if edited or _head(self.root) != self.commit:
            raise CheckoutChanged


def _head(root: Path) -> str:
    return _git(root, "rev-parse", "HEAD")[:12]


def _git(root: Path, *arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=root, text=True)
