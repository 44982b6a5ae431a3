"""The RocketMQ status inside a response. The gRPC status stays OK even if the call is refused.

Source: RocketMQ's ResponseBuilder.java.
"""

from collections.abc import Iterable
from typing import Final

from dledger_py.client.errors import is_denial
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.frame import Frame

OK: Final = pb.Status(code=pb.OK, message="OK")

_CODES: Final[dict[int, pb.Code]] = {
    ResponseCode.SYSTEM_BUSY: pb.TOO_MANY_REQUESTS,
    ResponseCode.FLOW_CONTROL: pb.TOO_MANY_REQUESTS,
    ResponseCode.POLLING_FULL: pb.TOO_MANY_REQUESTS,
    # The proxy retries this code itself, unless a limit or a pause would reject the retry too.
    # Every producer tries another broker group after FORBIDDEN. Python's gives up after
    # TOO_MANY_REQUESTS, and push consumers repeat a receive call after only 20 ms.
    ResponseCode.SERVICE_NOT_AVAILABLE: pb.FORBIDDEN,
    ResponseCode.NO_PERMISSION: pb.FORBIDDEN,
    ResponseCode.MESSAGE_ILLEGAL: pb.BAD_REQUEST,
    ResponseCode.INVALID_PARAMETER: pb.BAD_REQUEST,
    ResponseCode.ILLEGAL_OPERATION: pb.BAD_REQUEST,
    ResponseCode.QUERY_NOT_FOUND: pb.NOT_FOUND,
    ResponseCode.NO_MESSAGE: pb.NOT_FOUND,
    ResponseCode.FILTER_DATA_NOT_EXIST: pb.ILLEGAL_FILTER_EXPRESSION,
    ResponseCode.VERSION_NOT_SUPPORTED: pb.UNSUPPORTED,
    ResponseCode.REQUEST_CODE_NOT_SUPPORTED: pb.NOT_IMPLEMENTED,
    ResponseCode.FLUSH_DISK_TIMEOUT: pb.MASTER_PERSISTENCE_TIMEOUT,
    ResponseCode.FLUSH_SLAVE_TIMEOUT: pb.SLAVE_PERSISTENCE_TIMEOUT,
    ResponseCode.SLAVE_NOT_AVAILABLE: pb.HA_NOT_AVAILABLE,
    ResponseCode.TOPIC_NOT_EXIST: pb.TOPIC_NOT_FOUND,
    ResponseCode.SUBSCRIPTION_PARSE_FAILED: pb.ILLEGAL_FILTER_EXPRESSION,
    ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST: pb.CONSUMER_GROUP_NOT_FOUND,
    ResponseCode.LMQ_QUOTA_EXCEEDED: pb.LITE_TOPIC_QUOTA_EXCEEDED,
    ResponseCode.LITE_SUBSCRIPTION_QUOTA_EXCEEDED: pb.LITE_SUBSCRIPTION_QUOTA_EXCEEDED,
}


class ProxyError(Exception):
    """Raised to reject a call. The response carries this RocketMQ status."""

    def __init__(self, code: pb.Code, message: str, broker_code: int | None = None) -> None:
        super().__init__(message)
        self.code = code
        self.broker_code = broker_code

    @property
    def status(self) -> pb.Status:
        return pb.Status(code=self.code, message=str(self))


class Transient(ProxyError):
    """Raised when a server did not respond or had no leader.

    The outcome is unknown, and a retry may succeed.
    """

    def __init__(self, message: str) -> None:
        super().__init__(pb.PROXY_TIMEOUT, message)


def to_proxy_error(response: Frame) -> ProxyError:
    """Convert a broker's error response to the error for a gRPC client."""
    code = _CODES.get(response.code, pb.INTERNAL_SERVER_ERROR)
    if is_denial(response.code, response.remark):
        code = pb.UNAUTHORIZED
    return ProxyError(code, response.remark or str(response.code), response.code)


def common_status(statuses: Iterable[pb.Status]) -> pb.Status:
    """Return the overall status of a response that has several entries."""
    codes = {status.code for status in statuses}
    code = codes.pop() if len(codes) == 1 else pb.MULTIPLE_RESULTS
    return pb.Status(code=code, message=pb.Code.Name(code))
