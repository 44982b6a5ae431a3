"""Tests of which request codes are supported or explicitly rejected, and that the manual agrees."""

import re
from pathlib import Path

import pytest

from dledger_py.broker.admin.unsupported import UNSUPPORTED, with_unsupported_routes
from dledger_py.broker.app import Broker
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.remoting.wire.frame import Framer, encode_request
from tests.broker.harness import BrokerHarness, Connection

PAGE = Path(__file__).resolve().parents[2] / "docs/reference/requests.md"

ROCKETMQ_CODES = {
    *(10, 11, 12, 14, 15, 17, 18, 21, 25, 26, 28, 29, 30, 31, 32, 33, 34, 35, 36, 37, 38, 41, 42),
    *(43, 45, 46, 60, 61, 200, 201, 202, 203, 204, 207, 208, 215, 222, 223, 225, 300, 303, 305),
    *(306, 307, 308, 309, 310, 314, 315, 316, 317, 320, 321, 323, 324, 325, 328, 329, 343, 345),
    *(351, 352, 353, 354, 355, 361, 370, 400, 401, 402, 513, 905, 906, 907, 908, 1007, 1008),
    *(2001, 2002, 2003, 2004, *range(3001, 3011), *range(200050, 200057), 200151),
}
"""The codes that RocketMQ 5 brokers serve (`BrokerController`, `AdminBrokerProcessor`)."""


@pytest.fixture
def broker(tmp_path) -> Broker:
    return Broker(BrokerConfig(data_dir=tmp_path, namesrv=()))


def listed(title: str, next_cells: str = "") -> set[int]:
    """Return the codes under a heading of the manual whose next cells match a pattern."""
    section = PAGE.read_text().split(f"## {title}\n")[1].split("\n## ")[0]
    return set(map(int, re.findall(rf"^\| (\d+) \| {next_cells}", section, re.MULTILINE)))


def test_the_manual_lists_the_supported_requests(broker) -> None:
    """A new request must be added to `leader` or `member` in docs/requests.toml."""
    assert sorted(broker.context.routes.by_code.keys() - UNSUPPORTED.keys()) == sorted(
        listed("Supported requests", r"\w+ \| (?:Leader|Member)")
    )


def test_the_manual_lists_the_unsupported_requests() -> None:
    assert sorted(UNSUPPORTED) == sorted(listed("Unsupported requests"))


def test_known_unsupported_codes_are_rejected_by_name(tmp_path) -> None:
    harness, client = BrokerHarness(tmp_path), Connection(1)
    for code in UNSUPPORTED:
        (frame,) = Framer().feed(encode_request(code, code, {"any": "thing"}, b"body"))
        harness.routes.respond(client, frame)

    assert {3} == {answer.code for answer in client.answers}
    assert {
        code: f"this broker does not support {missing.what}; {missing.instead}"
        for code, missing in UNSUPPORTED.items()
    } == {answer.opaque: answer.remark for answer in client.answers}


def test_every_rocketmq_broker_request_is_supported_or_rejected_by_name(broker) -> None:
    assert sorted(ROCKETMQ_CODES - broker.context.routes.by_code.keys()) == []


def test_a_supported_code_cannot_be_listed_as_unsupported(broker) -> None:
    with pytest.raises(TypeError, match="513"):
        with_unsupported_routes(broker.context.routes)
