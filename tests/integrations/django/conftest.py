"""Sets Django up in the test process, with its databases and the test's broker."""

import secrets
import shutil

import django
import pytest
from django.conf import settings
from django.db import connections
from django.test import override_settings

from tests.integrations.django.example import FOLDER, Example
from toolchain.postgres import Postgres


@pytest.fixture(scope="session")
def postgres():
    """A server that has not been started."""
    server = Postgres()
    yield server
    server.stop()
    shutil.rmtree(server.folder)


@pytest.fixture(scope="session")
def running_postgres(postgres):
    postgres.start()
    return postgres


@pytest.fixture(scope="session")
def django_set_up(tmp_path_factory, postgres):
    folder, engine = tmp_path_factory.mktemp("django"), "django.db.backends.sqlite3"
    has_tasks, options = django.VERSION >= (6,), {"transaction_mode": "IMMEDIATE"}
    settings.configure(
        LOGGING_CONFIG=None,
        INSTALLED_APPS=["dledger_py.integrations.django.table"] if has_tasks else [],
        DATABASES={
            "default": {"ENGINE": engine, "NAME": folder / "default", "OPTIONS": options},
            "persistent": {"ENGINE": engine, "NAME": folder / "persistent", "CONN_MAX_AGE": None},
            **({"postgres": postgres.settings} if has_tasks else {}),
        },
    )
    django.setup()


@pytest.fixture
def project(django_set_up, rocketmq):
    with override_settings(DLEDGER={"NAME_SERVERS": rocketmq.address}):
        yield
    connections.close_all()


@pytest.fixture
def postgres_settings(running_postgres):
    """The source of a `DATABASES` setting for a new database."""
    running_postgres.execute(f"CREATE DATABASE {(name := f'shop_{secrets.token_hex(4)}')}")
    databases = {"default": running_postgres.settings | {"NAME": name}}
    return f"DATABASES = {databases!r}"


@pytest.fixture
def example(rocketmq, tmp_path):
    """A copy of the example project."""
    ignored = shutil.ignore_patterns("*.sqlite3", "__pycache__")
    with Example(shutil.copytree(FOLDER, tmp_path / "shop", ignore=ignored), rocketmq) as copy:
        yield copy
