"""Tasks for the tests. They are defined for Django's default backend, and sent with `using`."""

from asgiref.sync import sync_to_async
from django.db import connection
from django.tasks import task
from django.utils.functional import SimpleLazyObject

from dledger_py.worker import Reject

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
