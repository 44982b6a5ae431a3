"""The compiled parser of gRPC sends agrees with protobuf and the proxy's validation."""

import sys
from random import Random

import pytest

from dledger_py.proxy.messages import RESERVED
from dledger_py.proxy.proto import definition_pb2 as pb
from tests.native.conversions import request, translate
from tests.native.mutations import mutated, seeds

TEXTS = ["", " ", " a", "a ", "a b", "a|b", "a\x01", "a\x7f", "a\x85", "a\xa0", "é", "标签", "😀"]
SPACES = [chr(point) for point in range(sys.maxunicode >> 6) if chr(point).isspace()]


@pytest.mark.parametrize("message_type", ["MIXED", "NORMAL", "FIFO", "LITE"])
def test_common_messages_are_parsed_in_c(both, message_type):
    requests = [
        request(),
        request({"b": "1", "键": "值", "ab": "2", "a": "3"}, trace_context="00-ab"),
        request(message_group="customer-1", message_type=pb.FIFO, body_encoding=pb.GZIP),
        request(body=bytes(101)),
        request(topic="unknown"),
    ]
    for data in requests:
        both.agree(translate, data, message_type)

    assert len(requests) == both.taken["read_grpc_send"]


def test_unusual_text_has_the_same_outcome(both):
    long_texts = ["a" * size for size in (63, 64, 255, 256, 3900, 4096, 9000)]
    for text in [*TEXTS, *SPACES, *(f"a{space}" for space in SPACES), *long_texts]:
        for name in ("tag", "message_id", "born_host", "message_group", "trace_context"):
            both.agree(translate, request(**{name: text}))
        for data in (request(keys=["a", text]), request({text: "a"}), request({"a": text})):
            both.agree(translate, data)


def test_special_properties_and_fields_have_the_same_outcome(both):
    keys = [
        *RESERVED,
        "__SHARDINGKEY",
        "TRACE_CONTEXT",
        "INNER_MULTI_DISPATCH",
        "__STARTDELIVERTIME",
    ]
    requests = [
        *(request({key: "1"}, trace_context="t") for key in keys),
        *(request({str(key): "1" for key in range(size)}) for size in (32, 33, 129)),
        *(request(keys=["k"] * size) for size in (32, 33)),
        *(request(message_type=number) for number in range(-1, 8)),
        *(request(body_encoding=number) for number in range(-1, 4)),
        *(request(born_timestamp={"seconds": number}) for number in (-1, 2**48 - 1, 2**55, 2**62)),
        *(request(born_timestamp={"nanos": number}) for number in (-1, 2**31 - 1)),
        request(delivery_timestamp={}),
        request(priority=0),
        request(lite_topic="lite"),
        request(body=b""),
        request() * 2,
        b"",
    ]
    for data in requests:
        both.agree(translate, data, "NORMAL")


@seeds
def test_corrupt_requests_have_the_same_outcome(both, seed):
    random = Random(seed)
    data = request({"a": "é", "b": "2", "c": "3"}, message_group="组", trace_context="t")
    for _ in range(300):
        both.agree(translate, mutated(data, random))
