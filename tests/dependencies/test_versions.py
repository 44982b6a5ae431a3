"""Tests that the declared versions are all tested, and that other versions are refused."""

import os
import subprocess
import sys

import asgiref
import obstore
import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet

from dledger_py.archive.s3_store import open_bucket
from dledger_py.archive.settings import ArchiveSettings
from dledger_py.integrations.django.connections import manage_connections
from dledger_py.library_checks import SUPPORTED, UnsupportedVersion
from dledger_py.worker import Worker
from tests.dependencies.libraries import ROOT, TESTS, lowest, requirements
from tests.polling import PATIENCE_S

CELERY_APP = "from celery import Celery; app = Celery(broker={!r}); "


def run_with(library, version, program, folder):
    """Run *program* in a process in which *library* claims to have *version*."""
    program = f"import {library}; {library}.__version__ = {version!r}\n{program}"
    return subprocess.run(
        (sys.executable, "-c", program),
        cwd=folder,
        env=os.environ | {"C_FORCE_ROOT": "1"},
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
    )


def test_the_lowest_version_is_the_minimum_on_its_platform():
    requirement = Requirement("anyio[trio]>=4.8,<5; os_name == 'nt'")
    assert 'anyio==4.8; os_name == "nt"' == lowest(requirement)


def test_every_library_has_tests_that_exist():
    assert set(requirements()) == set(TESTS)
    files = {file for files in TESTS.values() for file in files}
    assert [] == [file for file in files if not (ROOT / "tests" / file).exists()]


@pytest.mark.parametrize("library", SUPPORTED)
def test_the_versions_that_start_are_those_of_the_extra(library):
    assert requirements()[library].specifier == SpecifierSet(str(SUPPORTED[library]))


@pytest.mark.parametrize(
    ("version", "is_supported"),
    [
        ("5.4.0", False),
        ("5.5.0", True),
        ("5.7.12+local.1", True),
        ("5.8.0rc1", False),
        ("5.8.dev3", False),
        ("5.10.0", False),
        ("6.0", False),
    ],
)
def test_versions_are_compared_by_their_numbers(version, is_supported):
    assert is_supported == SUPPORTED["celery"].includes(version)


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("library", "version", "action"),
    [
        ("celery", "5.4.0", "app.send_task('add')"),
        ("celery", "5.8.0", "app.worker_main(['worker'])"),
        ("celery", "5.4.0", "app.worker_main(['worker', '--pool', 'gevent'])"),
        ("kombu", "5.4.2", "app.worker_main(['worker', '--pool', 'solo'])"),
        ("billiard", "4.4.0", "app.send_task('add')"),
    ],
)
def test_a_producer_and_a_worker_refuse_an_unsupported_celery(
    tmp_path, reserved_port, library, version, action
):
    program = CELERY_APP.format(f"dledger://127.0.0.1:{reserved_port}") + action
    result = run_with(library, version, program, tmp_path)

    assert 0 != result.returncode
    assert f"{library} {version} is installed, but dledger-py needs {library}>=" in result.stderr
    assert "add dledger-py[celery] to the application's dependencies" in result.stderr


@pytest.mark.e2e
def test_an_application_with_another_transport_may_use_any_celery(tmp_path):
    program = CELERY_APP.format("memory://") + "app.send_task('add')"
    result = run_with("celery", "5.4.0", program, tmp_path)

    assert (0, "") == (result.returncode, result.stderr)


@pytest.mark.e2e
def test_the_worker_command_refuses_an_unsupported_django(tmp_path, reserved_port):
    (tmp_path / "shop.py").write_text(
        "import django, django.conf; django.conf.settings.configure(); django.setup()\n"
        "from dledger_py.worker import Worker; app = Worker()"
    )
    program = (
        f"import sys; sys.argv[1:] = ['worker', 'shop:app', '-n', '127.0.0.1:{reserved_port}']\n"
        "from dledger_py.cli.__main__ import start; start()"
    )
    result = run_with("django", "5.1.15", program, tmp_path)

    assert 0 != result.returncode
    assert "django 5.1.15 is installed" in result.stderr
    assert "Traceback" not in result.stderr


@pytest.mark.e2e
def test_the_table_of_tasks_refuses_an_unsupported_sqlalchemy(tmp_path):
    result = run_with("sqlalchemy", "2.0.40", "import dledger_py.integrations.sqlalchemy", tmp_path)

    assert "sqlalchemy 2.0.40 is installed" in result.stderr
    assert "dledger-py[sqlalchemy]" in result.stderr


def test_a_django_worker_refuses_an_unsupported_asgiref(monkeypatch):
    monkeypatch.setattr(asgiref, "__version__", "3.11.0")
    with pytest.raises(UnsupportedVersion, match=r"asgiref 3\.11\.0 .*dledger-py\[django\]"):
        manage_connections(Worker())


def test_the_archive_refuses_an_unsupported_obstore(monkeypatch):
    monkeypatch.setattr(obstore, "__version__", "0.10.1")
    with pytest.raises(ValueError, match=r"obstore 0\.10\.1 .*dledger-py\[s3\]"):
        open_bucket(ArchiveSettings(bucket="archive"), cluster="shop", group="a", environ={})


@pytest.mark.e2e
def test_an_unsupported_pytest_fails_only_the_tests_that_use_a_fixture(tmp_path):
    (tmp_path / "test_shop.py").write_text("def test_plain(): ...\ndef test_broker(rocketmq): ...")
    output = run_with("pytest", "8.3.5", "pytest.main([])", tmp_path).stdout

    assert "1 passed, 1 error" in output
    assert "pytest 8.3.5 is installed" in output
