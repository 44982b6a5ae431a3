"""A WSGI application that uses the synchronous clients, for gunicorn's gevent workers."""

import os

if os.environ.get("PATCH_FIRST"):
    from gevent import monkey

    monkey.patch_all()

import asyncio

import gevent
from gevent.event import Event

from dledger_py.client import ClientClosed, NoNameServer, TransactionState
from dledger_py.client.shared import SharedClient
from dledger_py.client.sync import connect

REQUEST_TIMEOUT_S = 60
ADDRESS = os.environ["NAMESRV_ADDR"]
mq = SharedClient(ADDRESS)
if os.environ.get("SEND_ON_IMPORT"):
    mq.send("Started", b"started")


def send(body):
    mq.send("Orders", body.encode())
    assert asyncio._get_running_loop() is None  # Django refuses queries under a running loop.


def consume(_body):
    """Use a second client, whose consumer waits while another greenlet sends."""
    with (
        connect(ADDRESS, producer_group="jobs", check=lambda _: TransactionState.UNKNOWN) as other,
        other.pop_consumer("billing", "Jobs") as jobs,
    ):
        with gevent.Timeout(0.01, False):
            next(jobs)
            raise AssertionError("the topic should be empty")
        receiver = gevent.spawn(next, jobs)
        gevent.idle()
        try:
            with other.transaction("Jobs", b"rolled back") as transaction:
                transaction.roll_back()
                raise KeyError
        except KeyError:
            mq.send("Jobs", b"job")
        job = receiver.get()
        assert b"job" == job.body
        job.ack()


def check(_body):
    """Answer two check-backs that overlap, with a function that blocks and uses the client."""
    checked, both_started = [], Event()

    def decide(message):
        checked.append(message)
        if len(checked) == 2:
            both_started.set()
        both_started.wait()
        mq.send("Checked", message.body)
        return TransactionState.COMMIT

    with (
        connect(ADDRESS, producer_group="shop", check=decide) as shop,
        shop.consumer("audit", "Payments", from_="first") as payments,
    ):
        mq.send("Checking", b"ready")
        next(payments).ack()
        next(payments).ack()


def fail(_body):
    for options, kind in (({"backend": "trio"}, ValueError), ({"timeout_s": 0}, NoNameServer)):
        try:
            with connect(ADDRESS, **options):
                raise AssertionError(f"{options} should fail")
        except kind:
            pass
    with connect(ADDRESS) as closed:
        pass
    try:
        closed.send("Orders", b"late")
    except ClientClosed:
        return
    raise AssertionError("the client should be closed")


def app(environ, start_response):
    _, action, body = environ["PATH_INFO"].split("/")
    with gevent.Timeout(REQUEST_TIMEOUT_S, TimeoutError):
        {"send": send, "consume": consume, "check": check, "fail": fail}[action](body)
    start_response("200 OK", [])
    return [b"done"]
