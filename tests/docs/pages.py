"""Parses the manual's pages into prose, links, anchors and code blocks."""

import re
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path

from attrs import frozen

ROOT = Path(__file__).parents[2]

_FENCE = re.compile(r"^( *)```(\w*)\n(.*?)^\1```$", re.MULTILINE | re.DOTALL)
_LINK = re.compile(r"\]\(([^)\s]+)\)")
_INLINE_CODE = re.compile(r"`([^`\n]+)`")
_HEADING = re.compile(r"^#+ +(.+?) *$", re.MULTILINE)


@frozen
class Page:
    """One Markdown file."""

    name: str
    text: str

    @cached_property
    def prose(self) -> str:
        """The text without its code blocks."""
        return _FENCE.sub("", self.text)

    @property
    def links(self) -> Iterator[str]:
        """The targets of links to other files and headings in the repository."""
        for target in _LINK.findall(_INLINE_CODE.sub("", self.prose)):
            if "://" not in target:
                yield target

    @cached_property
    def anchors(self) -> frozenset[str]:
        """The URL fragments that GitHub generates for the headings."""
        found: dict[str, int] = {}
        anchors = set()
        for heading in _HEADING.findall(self.prose):
            text = re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", heading).lower()
            slug = re.sub(r"[^\w\- ]", "", text).replace(" ", "-")
            repeated = found[slug] = found.get(slug, -1) + 1
            anchors.add(f"{slug}-{repeated}" if repeated else slug)
        return frozenset(anchors)

    def blocks(self, *languages: str) -> Iterator[str]:
        """Yield the code blocks in these languages, without their indentation."""
        for indentation, language, code in _FENCE.findall(self.text):
            if language in languages:
                yield re.sub(f"^{indentation}", "", code, flags=re.MULTILINE)

    @property
    def inline_code(self) -> Iterator[str]:
        """The text between single backticks."""
        for code in _INLINE_CODE.findall(self.prose):
            yield code.replace(r"\|", "|")


def read(path: str) -> Page:
    """Read the page at *path* in the repository."""
    return Page(path, (ROOT / path).read_text())


PAGES = tuple(
    read(str(path.relative_to(ROOT)))
    for path in (ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md")))
)
