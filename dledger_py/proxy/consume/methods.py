"""Builds the table of gRPC methods for consumers."""

from dledger_py.proxy.consume.acknowledgements import AckMessageHandler
from dledger_py.proxy.consume.assignments import QueryAssignmentHandler
from dledger_py.proxy.consume.long_polls import ReceivePolls
from dledger_py.proxy.consume.pops import PopSender
from dledger_py.proxy.consume.pull_handler import PullMessageHandler
from dledger_py.proxy.consume.receive_handler import ReceiveMessageHandler
from dledger_py.proxy.consume.renewals import Renewals
from dledger_py.proxy.context import ProxyContext
from dledger_py.proxy.methods import Method, Streaming, Unary
from dledger_py.proxy.proto import service_pb2 as rpc


def consumer_methods(proxy: ProxyContext) -> dict[str, Method]:
    """Return the consumer methods by name, and start the task that renews leases on messages."""
    renewals = Renewals(proxy)
    polls = ReceivePolls(proxy, PopSender(proxy, renewals))
    proxy.sessions.watchers += [renewals, polls]
    proxy.nursery.start_soon(renewals.run)
    receive_handler = ReceiveMessageHandler(proxy, polls, renewals)
    ack_handler, pull_handler = (
        AckMessageHandler(proxy.brokers, renewals),
        PullMessageHandler(proxy),
    )
    return {
        "QueryAssignment": Unary(
            rpc.QueryAssignmentRequest,
            rpc.QueryAssignmentResponse,
            QueryAssignmentHandler(proxy).query,
        ),
        "ReceiveMessage": Streaming(
            rpc.ReceiveMessageRequest, rpc.ReceiveMessageResponse, receive_handler.receive
        ),
        "AckMessage": Unary(
            rpc.AckMessageRequest, rpc.AckMessageResponse, ack_handler.ack, ack_handler.translate
        ),
        "ChangeInvisibleDuration": Unary(
            rpc.ChangeInvisibleDurationRequest,
            rpc.ChangeInvisibleDurationResponse,
            ack_handler.change,
        ),
        "ForwardMessageToDeadLetterQueue": Unary(
            rpc.ForwardMessageToDeadLetterQueueRequest,
            rpc.ForwardMessageToDeadLetterQueueResponse,
            ack_handler.forward,
        ),
        "PullMessage": Streaming(
            rpc.PullMessageRequest, rpc.PullMessageResponse, pull_handler.pull
        ),
        "UpdateOffset": Unary(
            rpc.UpdateOffsetRequest, rpc.UpdateOffsetResponse, pull_handler.commit
        ),
        "GetOffset": Unary(rpc.GetOffsetRequest, rpc.GetOffsetResponse, pull_handler.committed),
        "QueryOffset": Unary(rpc.QueryOffsetRequest, rpc.QueryOffsetResponse, pull_handler.search),
    }
