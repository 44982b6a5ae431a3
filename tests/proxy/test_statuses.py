"""Tests of the status that a gRPC client receives for each of the broker's errors."""

import pytest

from dledger_py.broker import errors
from dledger_py.proxy.brokers import is_transient
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.statuses import to_proxy_error
from dledger_py.remoting.router import Refused
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.frame import Frame

NEVER_FOR_GRPC = {"SubscriptionMissing", "SubscriptionOutdated", "NotOnline", "ClientTimedOut"}
"""The proxy's pulls carry their subscription, and it makes no admin requests."""


def status_of(error):
    response = Frame(code=error.code, remark="why", fields=dict(error.fields))
    return pb.PROXY_TIMEOUT if is_transient(response) else to_proxy_error(response).code


def test_only_a_system_error_is_reported_as_an_internal_error():
    internal = {
        name
        for name, error in vars(errors).items()
        if isinstance(error, type)
        and issubclass(error, Refused)
        and error.code != ResponseCode.SYSTEM_ERROR
        and status_of(error) == pb.INTERNAL_SERVER_ERROR
    }
    assert NEVER_FOR_GRPC == internal


@pytest.mark.parametrize(
    "error, status",
    [
        (errors.TooManyHalfMessages, pb.FORBIDDEN),
        (errors.TopicPaused, pb.FORBIDDEN),
        (errors.NoLeader, pb.PROXY_TIMEOUT),
        (errors.NotPermitted, pb.FORBIDDEN),
        (errors.IllegalMessage, pb.BAD_REQUEST),
        (errors.UpgradeIncomplete, pb.UNSUPPORTED),
    ],
)
def test_an_error_has_the_status_that_describes_it(error, status):
    assert status == status_of(error)
