"""Reads the steps of the runbook from the manual, so that the scenario tests its exact words."""

import re
from typing import Final

from attrs import frozen

from chaos.machines.guide import ROOT

PAGES: Final = (
    ROOT / "docs/guide/operations/standby.md",
    ROOT / "docs/guide/operations/standby-setup.md",
)
DRILL: Final = "Rehearse a failover"
DISASTER: Final = "Promote the standby site"
WAY_BACK: Final = "Bring the old site back"

_STATUS: Final = "dledger site status"
_MIRROR: Final = {"main": "west", "west": "main", "lost": "lost-at-west"}
_STEP: Final = re.compile(r"^ *\$ (dledger .*)$|Wait\s+until[^.`]*`(\w+)`", re.MULTILINE)


@frozen
class Command:
    """A line of a console block."""

    line: str


@frozen
class Wait:
    """The instruction to wait until the old site's members are in a state."""

    state: str


def mirrored(step: Command | Wait) -> Command | Wait:
    """Return the step for a disaster at `west`. Its export needs another file."""
    if isinstance(step, Wait):
        return step
    return Command(re.sub(r"\b(main|west|lost)\b", lambda word: _MIRROR[word[0]], step.line))


def steps(title: str) -> list[Command | Wait]:
    """Return the steps of a section. A wait belongs to the next command that shows the status.

    **Raises** ValueError if the section has no steps.
    """
    text = "\n## ".join(page.read_text() for page in PAGES)
    section = text.partition(f"\n## {title}\n")[2].partition("\n## ")[0]
    if not (found := _STEP.findall(section)):
        raise ValueError(f"the runbook has no commands under the heading {title!r}")
    result: list[Command | Wait] = []
    waits: list[Wait] = []
    for line, state in found:
        if state:
            waits.append(Wait(state))
            continue
        if line == _STATUS:
            result, waits = [*result, *waits], []
        result.append(Command(line))
    return [*result, *waits]
