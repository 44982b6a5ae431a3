"""Gives each test of `make suite NAME=tasks` a new database, behind a proxy, and a driver.

The fixtures import the drivers, because a run of all other tests loads this file too.
"""

import secrets
import shutil
from contextlib import closing

import pytest

from tests.tasks.databases.proxy import Proxy
from tests.tasks.databases.short_times import SHORT_TIMES, forget_tables, shorten
from toolchain.postgres import Postgres

ON_POSTGRESQL = ("django", "sqlalchemy", "asyncpg")


@pytest.fixture(scope="session")
def postgres():
    server = Postgres()
    server.start()
    yield server
    server.stop()
    shutil.rmtree(server.folder)


@pytest.fixture
def database(postgres):
    """The name of an empty database."""
    postgres.execute(f"CREATE DATABASE {(name := f'shop_{secrets.token_hex(4)}')}")
    yield name
    postgres.execute(f"DROP DATABASE {name} WITH (FORCE)")


@pytest.fixture
def proxy(postgres):
    with closing(Proxy(f"{postgres.folder}/.s.PGSQL.5432")) as proxy:
        yield proxy


@pytest.fixture(params=ON_POSTGRESQL)
def kind(request):
    """The driver. A test that needs no PostgreSQL may add `django-sqlite`."""
    return request.param


@pytest.fixture
def urls(kind, request, tmp_path):
    """The database's URL for the application, and the one for the test."""
    if kind == "django-sqlite":
        return 2 * [f"sqlite:///{tmp_path}/shop.sqlite3"]
    postgres, name, proxy = map(request.getfixturevalue, ("postgres", "database", "proxy"))
    return (
        f"postgresql://postgres@127.0.0.1:{proxy.port}/{name}",
        f"postgresql+psycopg://postgres@/{name}?host={postgres.folder}",
    )


@pytest.fixture
def shop_without_brokers(kind, urls, proxy, monkeypatch):
    from tests.tasks.databases.shop import Shop

    with closing(Shop(kind.partition("-")[0], *urls, proxy)) as shop:
        shop.driver.create_table()
        shorten(monkeypatch.setattr, **SHORT_TIMES)
        yield shop
        forget_tables()


@pytest.fixture
def shop(rocketmq, rocketmq_worker, shop_without_brokers):
    from dledger_py.tasks.table.tables import flush_tables

    shop_without_brokers.rocketmq, shop_without_brokers.start_worker = rocketmq, rocketmq_worker
    yield shop_without_brokers
    shop_without_brokers.proxy.heal()
    flush_tables()
