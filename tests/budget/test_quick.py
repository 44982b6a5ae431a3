"""Tests which checks `make quick` chooses, and that it reports all their failures."""

import subprocess

import pytest

from tests.budget import quick
from tests.budget.record import Cost, Entry, Record

FILES = {
    "pyproject.toml": "[tool.mypy]\npackages = ['dledger_py']\nmodules = []",
    "LICENSE": "",
    "broker/app.py": "",
    "broker/consume/pull_handler.py": "",
    "tests/polling.py": "",
    "tests/test_limits.py": "from dledger_py import limits",
    "tests/broker/test_routes.py": "PAGE = 'docs/reference/requests.md'",
    "tests/broker/consume/test_held_pull.py": "import dledger_py.broker.consume.pull_handler",
    "tests/broker/consume/test_pull_handler.py": "",
    "tests/dev/check_container.py": "",
    "tests/docs/test_links.py": "",
    "tests/ledger/test_frames.py": "from dledger_py.ledger.peers import peer_frames",
    "tests/ledger/test_peer_frames.py": "",
    "tests/runtime/test_sizes.py": "from dledger_py import limits",
}


@pytest.fixture(autouse=True)
def small_project(tmp_path_factory, monkeypatch):
    """Replace the checkout, so that its real tests can be renamed and deleted."""
    root = tmp_path_factory.mktemp("project")
    for name, text in FILES.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    monkeypatch.setattr("tests.budget.quick.ROOT", root)
    monkeypatch.setattr("tests.budget.record.ROOT", root)


@pytest.mark.parametrize(
    "file, closest",
    [
        ("broker/consume/pull_handler.py", "tests/broker/consume/test_pull_handler.py"),
        ("dledger_py/ledger/peers/peer_frames.py", "tests/ledger/test_peer_frames.py"),
        ("dledger_py/limits.py", "tests/test_limits.py"),
    ],
)
def test_the_mirrored_test_file_comes_first(file, closest):
    assert closest == quick.related_tests(file)[0]


def test_a_page_is_checked_by_the_tests_that_read_it():
    related = quick.related_tests("docs/reference/requests.md")
    assert {"tests/docs/test_links.py", "tests/broker/test_routes.py"} <= set(related)
    assert "tests/docs/test_links.py" in quick.related_tests("SECURITY.md")


@pytest.mark.parametrize(
    "file, seconds, arguments",
    [
        ("x.py", (99, 1, 1), "b c"),
        ("x.py", (5, 5, 1), "a --whole=a c"),
        ("tests/test_limits.py", (1, 1, 1), "{0} --whole={0}"),
        ("tests/dev/check_container.py", (1, 1, 1), ""),
    ],
)
def test_an_edited_test_runs_whole_and_others_fill_the_budget(
    monkeypatch, file, seconds, arguments
):
    monkeypatch.setattr(quick, "related_tests", lambda _: ["a", "b", "c"])
    costs = zip("abc", seconds, strict=True)
    record = Record({f: Entry(file=f, total=Cost(s, s), expensive={}) for f, s in costs})

    assert arguments.format(file).split() == quick.tests_for(file, record)


def test_types_are_checked_only_in_existing_source_modules():
    commands = quick.commands_for(["broker/app.py", "broker/gone.py", "tests/polling.py"], [])

    assert ["--module=dledger_py.broker.app"] == commands["types"][2:]
    assert ["broker/app.py", "tests/polling.py"] == commands["lint"][-2:]
    assert "tests" not in commands


def test_edited_renamed_and_new_files_count_as_changed(tmp_path):
    script = "git init -q; touch a b c; git add .; git write-tree; echo >a; git mv b d; touch 'ü x'"
    tree = subprocess.check_output(script, shell=True, cwd=tmp_path, text=True).strip()

    assert ["a", "b", "d", "ü x"] == quick.changed_files(tmp_path, tree)


def test_all_failed_checks_and_omitted_tests_are_named(monkeypatch, capsys):
    changed = ["LICENSE", "tests/dev/check_container.py", "broker/consume/pull_handler.py"]
    closest = "tests/broker/consume/test_pull_handler.py"
    record = Record.read()
    record[closest] = Entry(file=closest, total=Cost(99, 99), expensive={})
    monkeypatch.setattr(Record, "read", lambda: record)
    monkeypatch.setattr(
        quick, "related_tests", lambda file: [closest, "b"] if ".py" in file else []
    )
    monkeypatch.setattr(quick, "changed_files", lambda *_: changed)
    monkeypatch.setattr(quick, "run", lambda arguments: "tests/budget/test_record.py" in arguments)

    assert "These checks failed: formatting, lint, types." == quick.main("HEAD")
    assert [
        "NO TEST RAN for LICENSE. Run `make test`.",
        f"NO TEST RAN for {changed[1]}. Run its suite, which `make suite` lists.",
        f"The closest tests of {changed[2]} take too long. Run `.venv/bin/pytest {closest}`.",
    ] == capsys.readouterr().out.splitlines()
