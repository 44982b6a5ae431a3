"""Tests that the commands still print the JSON keys that scripts may rely on."""

import pytest

from dledger_py.cli.main import cli
from tests.released.json_keys import (
    NOT_RUN,
    SCENARIOS,
    keys_of,
    printed_keys,
    read_record,
    silent_removals,
)
from tests.released.release_notes import CURRENT, SECTIONS

pytestmark = [
    pytest.mark.not_awkward("groups", "follower", "gap", "slow-link", reason="it builds a cluster"),
]


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.__name__)
async def test_no_json_key_disappears(scenario, tmp_path) -> None:
    recorded = read_record()[scenario.__name__]

    printed = await printed_keys(scenario, tmp_path)

    assert recorded.keys() == printed.keys()
    assert [] == [
        f"{command}: {key}"
        for command, keys in recorded.items()
        for key in silent_removals(command, keys, printed[command])
    ]


def test_the_release_notes_must_name_a_removed_key_with_its_command(monkeypatch) -> None:
    monkeypatch.setitem(SECTIONS, CURRENT, "- `site status --json` omits `lag`.")
    recorded, printed = {"[].name", "[].lag", "[].term"}, {"[].name"}

    assert {"[].term"} == silent_removals("site status", recorded, printed)
    assert {"[].lag", "[].term"} == silent_removals("health", recorded, printed)


def commands_with_json(group, prefix=""):
    for name, command in getattr(group, "commands", {}).items():
        if any("--json" in parameter.opts for parameter in command.params):
            yield prefix + name
        yield from commands_with_json(command, f"{prefix}{name} ")


def test_every_command_with_json_is_recorded_or_has_a_reason_not_to_be() -> None:
    recorded = {command for commands in read_record().values() for command in commands}

    assert sorted(commands_with_json(cli)) == sorted([*recorded, *NOT_RUN])


def test_nested_keys_are_listed_without_the_names_that_depend_on_the_cluster() -> None:
    document = [{"queues": [{"id": 0}], "properties": {"city": 1}, "10.0.0.1:1": {"up": True}}]

    assert ["[].queues", "[].queues[].id", "[].properties", "[].*", "[].*.up"] == [
        *keys_of(document)
    ]
