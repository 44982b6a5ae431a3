"""Tests of how commands choose the cluster to connect to."""

import pytest

from dledger_py.admin.definitions.definitions import BUILT_IN_GROUPS
from dledger_py.broker.state.names import PREDEFINED_GROUPS
from dledger_py.cli.main import cli
from dledger_py.cli.options.selection import saved_path, select
from dledger_py.cli.sections import ADMIN_SECTIONS, TOP_SECTIONS
from dledger_py.cluster.ports import PortReservations


@pytest.fixture
def silent():
    """Reserve an address that refuses connections."""
    ports = PortReservations()
    yield f"127.0.0.1:{ports.reserve_any()}"
    ports.close()


def test_an_address_is_saved_shown_and_forgotten(dledger, monkeypatch, silent) -> None:
    before = dledger("use")
    first = dledger("use", silent)
    saved = dledger("use")
    listing = dledger("admin", "topicList")
    monkeypatch.setenv("DLEDGER_NAMESRV", "from-the-environment:9876")
    from_environment = dledger("use")
    dledger("use", "--forget")

    assert before.out == "127.0.0.1:9876 (the default)\n"
    assert (0, True) == (first.code, "no name server is responding" in first.err)
    assert saved.out.startswith(f"{silent} (from ")
    assert (3, True) == (listing.code, silent in listing.err)
    assert "from-the-environment:9876 (from the environment variable DLEDGER_NAMESRV)\n" == (
        from_environment.out
    )
    assert not saved_path().exists()


def test_an_invalid_address_is_not_saved(dledger) -> None:
    ended = dledger("use", "nonsense")

    assert ended.code == 2
    assert not saved_path().exists()


@pytest.mark.parametrize(
    "group, sections", [(cli, TOP_SECTIONS), (cli.commands["admin"], ADMIN_SECTIONS)]
)
def test_every_command_appears_in_exactly_one_help_section(group, sections) -> None:
    listed = [name for names in sections.values() for name in names]

    assert sorted(group.commands) == sorted(listed)


@pytest.mark.parametrize(
    "content, complaint",
    [
        ("", "the file is empty; expected JSON in the format that dledger export"),
        ("[1]", "does not contain a JSON object; expected JSON"),
        ('{"topicConfigTable":\n {', "line 2, column 3: Expecting property name"),
        ('{"topicConfigTable": 3}', "topicConfigTable"),
    ],
)
def test_an_invalid_definitions_file_is_rejected_with_the_error_location(
    dledger, tmp_path, content, complaint
) -> None:
    path = tmp_path / "defs.json"
    path.write_text(content)

    ended = dledger("import", str(path))

    assert (2, True) == (ended.code, f"{path}: " in ended.err and complaint in ended.err), ended.err


def test_an_invalid_start_position_is_rejected_with_the_option_name(dledger) -> None:
    ended = dledger("consume", "Orders", "--from", "frist")

    assert ended.code == 2
    assert "--from: 'frist' is not a valid time" in ended.err
    assert "'first' and 'last' are also accepted" in ended.err


def test_built_in_consumer_groups_are_not_exported() -> None:
    assert set(PREDEFINED_GROUPS) == BUILT_IN_GROUPS


def test_a_damaged_saved_address_is_reported(dledger, tmp_path) -> None:
    (tmp_path / "config" / "dledger").mkdir(parents=True)
    (tmp_path / "config" / "dledger" / "namesrv").write_bytes(b"\0" * 9)

    result = dledger("use")
    assert (2, True) == (result.code, "damaged. `dledger use --forget`" in result.err)


def test_a_saved_address_edited_on_windows_can_be_read(monkeypatch, tmp_path) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    (tmp_path / "dledger").mkdir()
    (tmp_path / "dledger" / "namesrv").write_bytes("mq1:9876\r\n".encode("utf-8-sig"))

    assert "mq1:9876" == select().cluster
