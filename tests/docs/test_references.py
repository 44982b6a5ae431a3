"""Tests that the manual lists every setting, and mentions only existing log events and files."""

import re
from collections.abc import Iterator

import attrs
import pytest

from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.proxy.config import ProxyConfig
from tests.docs.pages import PAGES, ROOT, Page, read

PACKAGE = ROOT / "dledger_py"
SOURCE_FILE = re.compile(r"[a-z_]+(/[a-z_]+)+\.py")
EVENT = re.compile(
    r"(raft|log|peer|members?|broker|registrar|retention|disk|snapshot|key_index|tls|client|group"
    r"|settings|transactions|leadership|remoting|process|feature_level|grpc|proxy)"
    r"\.(?!py$|toml$|conf$)[a-z_]+"
)
SOURCE = "\n".join(
    path.read_text()
    for folder in ("broker", "namesrv", "dledger_py")
    for path in (ROOT / folder).rglob("*.py")
)


def settings_of(cls: type[attrs.AttrsInstance], prefix: str = "") -> Iterator[str]:
    """Yield the names of all settings. A setting in a section is named `section.name`."""
    for field in attrs.fields(attrs.resolve_types(cls)):
        if isinstance(field.type, type) and attrs.has(field.type):
            yield from settings_of(field.type, f"{prefix}{field.name}.")
        elif "derived" not in field.metadata:
            yield prefix + field.name


@pytest.mark.parametrize("config", [BrokerConfig, NamesrvConfig, ProxyConfig])
def test_the_configuration_page_lists_every_setting(config: type[attrs.AttrsInstance]) -> None:
    page = read("docs/reference/settings.md")
    named = set(page.inline_code)
    named |= {f"ledger.{name}" for name in named}  # These have a separate table.

    assert [] == [setting for setting in settings_of(config) if setting not in named]


def test_the_configuration_page_lists_only_existing_settings() -> None:
    text = read("docs/reference/settings.md").text
    settings = {*settings_of(BrokerConfig), *settings_of(NamesrvConfig), *settings_of(ProxyConfig)}
    named = [
        name
        for table in text.split("| Setting | Default | Description |\n")[1:]
        for row in table.split("\n\n")[0].splitlines()[1:]
        for name in re.findall(r"`([^`]+)`", row.split(" | ")[0])
    ]

    assert len(named) >= len(settings)
    assert [] == [name for name in named if not {name, f"ledger.{name}"} & settings]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_log_events_in_the_manual_exist(page: Page) -> None:
    events = {code.split(" ")[0] for code in page.inline_code} - {*settings_of(BrokerConfig)}

    assert [] == [
        event for event in events if EVENT.fullmatch(event) and f'"{event}"' not in SOURCE
    ]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_source_files_in_the_manual_exist(page: Page) -> None:
    named = {code for code in page.inline_code if SOURCE_FILE.fullmatch(code)}

    assert [] == sorted(
        name for name in named if not (ROOT / name).exists() and not (PACKAGE / name).exists()
    )
