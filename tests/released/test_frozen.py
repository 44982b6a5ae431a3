"""Tests that every release is frozen, and that a release's version names only one build."""

import json
import tarfile

import pytest

from chaos.mixed.release import VERSION as UPGRADED_VERSION
from dledger_py import __version__
from dledger_py.broker.state.feature_level import HIGHEST
from tests.released.freeze import HERE, frozen_files, is_development, main
from tests.released.release_notes import CURRENT, PREVIOUS, SECTIONS
from tests.released.surface import surface

NEVER_FROZEN = {"0.3.0", "0.6.0"}
"""These versions precede the rule. The next frozen release has the same feature level."""


def obstacles_to(version):
    """Return the reasons why this code must not have the given version."""
    files = [frozen_files(release)[1] for release in SECTIONS.keys() - NEVER_FROZEN - {CURRENT}]
    if not is_development(version):
        files += frozen_files(version)
    if missing := [f"{path.name} is missing" for path in files if not path.exists()]:
        return missing
    if is_development(version):
        return []
    interface, data = frozen_files(version)
    with tarfile.open(data) as tar:
        level = json.load(tar.extractfile("stopped/expected.json")).get("feature_level", 1)
    same = {"interface": json.loads(interface.read_text()) == surface(), "level": level == HIGHEST}
    return [f"the {subject} differs from the frozen one" for subject in same if not same[subject]]


def test_every_version_that_is_not_a_development_version_is_frozen() -> None:
    assert [] == obstacles_to(__version__), "see docs/internals/releasing.md"


def test_no_interface_older_than_the_previous_one_is_kept() -> None:
    assert {PREVIOUS} == {path.stem for path in HERE.glob("*.json")} - {__version__}


def test_rolling_upgrades_start_from_the_previous_release() -> None:
    assert PREVIOUS == UPGRADED_VERSION, "see docs/internals/releasing.md"


def test_a_release_without_its_files_is_detected() -> None:
    assert {"99.0.0.json is missing", "99.0.0.tar.xz is missing"} <= set(obstacles_to("99.0.0"))


def test_the_version_of_an_earlier_build_cannot_be_used_again(monkeypatch) -> None:
    monkeypatch.setitem(globals(), "surface", dict)
    monkeypatch.setitem(globals(), "HIGHEST", HIGHEST + 1)

    assert [
        "the interface differs from the frozen one",
        "the level differs from the frozen one",
    ] == obstacles_to(PREVIOUS)


@pytest.mark.parametrize(
    "version, reason", [("1.0.0.dev3", "development version"), ("0.8.0", "already frozen")]
)
def test_freezing_is_refused(version, reason, monkeypatch) -> None:
    source = f'__version__ = "{version}"\n'.encode()
    monkeypatch.setattr("tests.released.freeze.run", lambda *command: source)

    with pytest.raises(SystemExit, match=reason):
        main()
