"""Tasks for the tests. They are defined for Django's default backend, and sent with `using`."""

import asyncio
from decimal import Decimal

from asgiref.sync import sync_to_async
from django.db import connection, connections, transaction
from django.tasks import task
from django.utils.functional import SimpleLazyObject

from dledger_py.worker import Postpone, Reject

calls = []


@task
def record(*args, **kwargs):
    calls.append((*args, kwargs) if kwargs else args[0])
    return "done"


@task(takes_context=True)
def fail(context, times):
    calls.append(context.attempt)
    if context.attempt <= times:
        raise KeyError("price")


@task
def charge():
    calls.append("charged")
    return Decimal("19.99")


@task
def echo(text, fails):
    calls.append(text)
    if fails:
        raise ValueError(text + "\ud800" + 10**6 * "x")
    return [text, "\ud800", float("inf")]


@task
def postpone():
    calls.append("postponed")
    if len(calls) == 1:
        raise Postpone("the rate limit is reached", after=60)


@task
async def postpone_in_group():
    async def child():
        postpone.func()

    async with asyncio.TaskGroup() as group:
        group.create_task(child())


@task
async def forget_await():
    return select_async.func("default")


@task
def select(alias):
    with connections[alias].cursor() as cursor:
        cursor.execute("SELECT 1")
        calls.extend(cursor.fetchone())


@task
async def select_async(alias):
    await sync_to_async(select.func)(alias)


@task
def turn_autocommit_off(alias):
    transaction.set_autocommit(False, alias)


@task
def reject():
    raise Reject("unknown customer")


@task(takes_context=True)
async def query(context):
    await sync_to_async(lambda: connection.ensure_connection())()
    calls.append(context.task_result.id)


def not_a_task(*args):
    calls.append("not a task")


misnamed = task(not_a_task)
lazy = SimpleLazyObject(not_a_task)


def __getattr__(name):
    if name == "computed":
        calls.append("computed")
    raise AttributeError(name)
