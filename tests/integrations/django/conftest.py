"""Sets Django up in the test process, with two SQLite databases and the test's broker."""

import shutil

import django
import pytest
from django.conf import settings
from django.db import connections
from django.test import override_settings

from tests.integrations.django.example import FOLDER, Example


@pytest.fixture(scope="session")
def django_set_up(tmp_path_factory):
    folder, engine = tmp_path_factory.mktemp("django"), "django.db.backends.sqlite3"
    settings.configure(
        LOGGING_CONFIG=None,
        DATABASES={
            "default": {"ENGINE": engine, "NAME": folder / "default"},
            "persistent": {"ENGINE": engine, "NAME": folder / "persistent", "CONN_MAX_AGE": None},
        },
    )
    django.setup()


@pytest.fixture
def project(django_set_up, rocketmq):
    with override_settings(DLEDGER={"NAME_SERVERS": rocketmq.address}):
        yield
    connections.close_all()


@pytest.fixture
def example(rocketmq, tmp_path):
    """A copy of the example project."""
    ignored = shutil.ignore_patterns("*.sqlite3", "__pycache__")
    with Example(shutil.copytree(FOLDER, tmp_path / "shop", ignore=ignored), rocketmq) as copy:
        yield copy
