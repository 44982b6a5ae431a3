"""Tests that every link in the manual points to an existing file and heading."""

import re
from pathlib import Path

import pytest

from tests.docs.pages import PAGES, ROOT, Page, read


def broken_links(page: Page) -> list[str]:
    broken = []
    for link in page.links:
        path, _, anchor = link.partition("#")
        target = (ROOT / page.name).parent / path
        if not target.exists():
            broken.append(link)
        elif anchor:
            linked = read(str(target.resolve().relative_to(ROOT))) if path else page
            if anchor not in linked.anchors:
                broken.append(link)
    return broken


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_links_point_to_existing_files_and_headings(page: Page) -> None:
    assert [] == broken_links(page)


def test_broken_links_and_anchors_are_detected() -> None:
    text = (
        "# A title\n[a](no.md) [b](client.md#no) [c](#a-title) [d](client.md#handle-errors) [e](#b)"
    )

    assert ["no.md", "client.md#no", "#b"] == broken_links(
        Page("docs/guide/applications/x.md", text)
    )


def test_every_page_or_its_directory_is_linked() -> None:
    linked = {
        ((ROOT / page.name).parent / link.partition("#")[0]).resolve()
        for page in PAGES
        for link in page.links
        if not link.startswith("#")
    }
    paths = {page.name: (ROOT / page.name).resolve() for page in PAGES if page.name != "README.md"}

    assert [] == [name for name, path in paths.items() if not linked & {path, path.parent}]


def test_pages_mentioned_in_code_and_messages_exist() -> None:
    folders = (
        "broker",
        "namesrv",
        "dledger_py",
        "chaos",
        "bench",
        "toolchain",
        "examples",
        "tests",
    )
    named = {
        (name, str(path.relative_to(ROOT)))
        for folder in folders
        for path in (ROOT / folder).rglob("*.py")
        if path.parent != Path(__file__).parent and ".build" not in path.parts
        for name in re.findall(r"\bdocs/[\w/-]+\.md\b", path.read_text())
    }

    assert [] == sorted(reference for reference in named if not (ROOT / reference[0]).is_file())
