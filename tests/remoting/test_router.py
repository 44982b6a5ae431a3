"""Tests for routing requests to handlers, and for the response when there is no handler."""

import json
import struct
from typing import Any

import pytest

from dledger_py.remoting.commands.json_bodies import MalformedBody
from dledger_py.remoting.commands.offsets import GetMaxOffset, GetMinOffset, OffsetReply
from dledger_py.remoting.commands.send import (
    SendMessage,
    SendReply,
    render_send_reply,
    send_reply_template,
)
from dledger_py.remoting.router import (
    DeferredResponse,
    Refused,
    RequestContext,
    Response,
    Routes,
    handles,
    refusal,
    respond,
    routes,
)
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.frame import BINARY, Frame, Framer
from dledger_py.remoting.wire.schema import Request, decode, encode


class FakeWriter:
    """A connection that records its responses."""

    id = 1
    remote = ("10.0.0.9", 54321)
    packed_remote = b"\x0a\x00\x00\x09\x00\x00\xd4\x31"
    local = ("10.0.0.1", 10911)

    def __init__(self) -> None:
        self.closed = False
        self.attributes: dict[str, Any] = {}
        self.data = b""
        self.completed_bytes: list[int] = []

    def respond(self, request_size: int, head: bytes, body: bytes) -> None:
        self.completed_bytes.append(request_size)
        self.data += head + body

    def respond_all(self, requests: int, request_bytes: int, answers: bytes) -> None:
        raise NotImplementedError

    def request(self, request: Request[Any], body: bytes = b"", *, on_reply: Any = None) -> None:
        raise NotImplementedError

    def on_close(self, callback: Any) -> None:
        raise NotImplementedError

    @property
    def responses(self) -> list[Frame]:
        return Framer().feed(self.data)


class TopicGone(Refused):
    code = ResponseCode.TOPIC_NOT_EXIST


class Handlers:
    def __init__(self) -> None:
        self.waiting: list[DeferredResponse[SendReply]] = []

    @handles(GetMaxOffset)
    def max_offset(self, request: GetMaxOffset, context: RequestContext) -> Response[OffsetReply]:
        if request.topic == "gone":
            raise TopicGone("topic gone does not exist")
        if request.topic == "bug":
            raise KeyError("bug")
        if request.topic == "bad":
            raise MalformedBody("body is not JSON")
        return Response(OffsetReply(offset=request.queue_id), b"body")

    @handles(SendMessage)
    def send(self, request: SendMessage, context: RequestContext) -> DeferredResponse[SendReply]:
        deferred: DeferredResponse[SendReply] = context.deferred()
        self.waiting.append(deferred)
        return deferred


def request(topic: str = "T", **members: Any) -> Frame:
    fields = {"topic": topic, "queueId": "7"}
    values: dict[str, Any] = {"code": 30, "opaque": 5, "fields": fields, "size": 100}
    return Frame(**values | members)


def answered(frame: Frame, table: Routes | None = None) -> Frame:
    writer = FakeWriter()
    assert (table or routes([Handlers()])).respond(writer, frame) is None
    (response,) = writer.responses
    assert response.opaque == frame.opaque
    assert writer.completed_bytes == [frame.size]
    return response


def test_a_request_reaches_its_method() -> None:
    response = answered(request())

    assert (response.code, response.fields, response.body) == (0, {"offset": "7"}, b"body")


def test_every_response_field_is_a_json_string() -> None:
    """Otherwise the Go client drops the whole frame."""
    writer = FakeWriter()
    reply = SendReply(msg_id="m", queue_id=1, queue_offset=2, trace_on=True)
    respond(writer, request(), Response(reply))
    (header_size,) = struct.unpack_from(">I", writer.data, 4)

    assert json.loads(writer.data[8 : 8 + header_size])["extFields"] == {
        "msgId": "m",
        "queueId": "1",
        "queueOffset": "2",
        "TRACE_ON": "true",
    }


def test_refused_error_sets_the_response_code() -> None:
    response = answered(request("gone"))

    assert response.code == 17
    assert response.remark == "topic gone does not exist"


def test_a_malformed_body_is_a_system_error() -> None:
    assert answered(request("bad")).remark == "body is not JSON"


@pytest.mark.parametrize(
    "fields, remark",
    [
        ({"topic": "T"}, "GetMaxOffset.queueId: missing"),
        ({"topic": "T", "queueId": "x"}, "GetMaxOffset.queueId: 'x' is not a 32-bit integer"),
    ],
)
def test_a_bad_header_is_a_system_error_that_names_the_field(
    fields: dict[str, str], remark: str
) -> None:
    response = answered(request(fields=fields))

    assert (response.code, response.remark) == (1, remark)


def test_an_unknown_code_is_not_supported() -> None:
    response = answered(request(code=31415))

    assert (response.code, response.remark) == (3, " request type 31415 not supported")


def test_handler_bug_gets_an_error_response_and_is_reported_to_the_server() -> None:
    writer = FakeWriter()
    with pytest.raises(KeyError):
        routes([Handlers()]).respond(writer, request("bug"))

    (response,) = writer.responses
    assert (response.code, response.remark) == (1, "KeyError: 'bug'")


@pytest.mark.parametrize("topic, code", [("T", 30), ("gone", 30), ("bad", 30), ("T", 31415)])
def test_one_way_request_never_gets_a_response(topic: str, code: int) -> None:
    writer = FakeWriter()
    routes([Handlers()]).respond(writer, request(topic, code=code, flag=2))

    assert writer.data == b""
    assert writer.completed_bytes == [100]


SEND_FIELDS = {"a": "pg", "b": "T", "e": "0"}


@pytest.mark.parametrize("code", [310, 320])
def test_deferred_response_is_sent_when_it_is_completed(code: int) -> None:
    handler, writer = Handlers(), FakeWriter()
    frame = request(code=code, fields=SEND_FIELDS)
    routes([handler]).respond(writer, frame)
    assert writer.data == b""

    handler.waiting[0].respond(Response(SendReply(msg_id="m", queue_id=0, queue_offset=9)))

    (response,) = writer.responses
    assert (response.opaque, response.fields["queueOffset"]) == (5, "9")
    assert writer.completed_bytes == [100]
    with pytest.raises(AssertionError, match="already has a response"):
        handler.waiting[0].refuse(TopicGone())


def test_deferred_error_sets_the_response_code() -> None:
    handler, writer = Handlers(), FakeWriter()
    routes([handler]).respond(writer, request(code=310, fields=SEND_FIELDS))
    handler.waiting[0].refuse(Refused("not now", code=14))

    assert [(found.code, found.remark) for found in writer.responses] == [(14, "not now")]


def test_deferred_response_to_a_one_way_request_is_dropped() -> None:
    handler, writer = Handlers(), FakeWriter()
    routes([handler]).respond(writer, request(code=310, fields=SEND_FIELDS, flag=2))
    handler.waiting[0].respond(Response(SendReply(msg_id="m", queue_id=0, queue_offset=9)))

    assert writer.data == b""
    assert writer.completed_bytes == [100]


def test_deferred_response_uses_the_serialisation_of_the_request() -> None:
    handler, writer = Handlers(), FakeWriter()
    frame = request(code=310, fields=SEND_FIELDS, serialization=BINARY)
    routes([handler]).respond(writer, frame)
    handler.waiting[0].respond(Response(SendReply(msg_id="m", queue_id=0, queue_offset=9)))

    assert writer.data[4] == 1
    assert writer.responses[0].fields == {"msgId": "m", "queueId": "0", "queueOffset": "9"}


@pytest.mark.parametrize("region", ["DefaultRegion", '100% "best" %d\x01'])
def test_prerendered_response_equals_a_normally_encoded_header(region: str) -> None:
    template = send_reply_template(region, True)
    rendered = render_send_reply(template, b"0A", 3, 2**40, 'uniq"\x01%')
    header = SendReply(
        msg_id="0A",
        queue_id=3,
        queue_offset=2**40,
        transaction_id='uniq"\x01%',
        msg_region=region,
        trace_on=True,
    )

    assert json.loads(rendered) == encode(header)
    for serialization in (0, BINARY):
        writer = FakeWriter()
        respond(writer, request(serialization=serialization), Response(rendered=rendered))
        assert decode(SendReply, writer.responses[0].fields) == header


def test_two_handlers_for_one_request_are_rejected() -> None:
    with pytest.raises(TypeError, match="duplicate handler"):
        routes([Handlers(), Handlers()])


def test_handler_must_accept_the_request_type_it_handles() -> None:
    with pytest.raises(
        TypeError, match="handles GetMinOffset, but its parameter is annotated with"
    ):

        @handles(GetMinOffset)
        def wrong(
            self: Any, request: GetMaxOffset, context: RequestContext
        ) -> Response[OffsetReply]:
            raise NotImplementedError


def test_unexpected_exception_is_reported_with_its_class_name() -> None:
    assert refusal(ValueError("x")).remark == "ValueError: x"
    assert refusal(ValueError("x")).code == 1
