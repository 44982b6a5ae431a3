"""Tests of the properties of a dead letter that is resent."""

from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from dledger_py.admin.messages.dead_letters import resend_dead_letter
from dledger_py.client import Queue, job_requests


@pytest.mark.parametrize("to", [None, "elsewhere"])
async def test_a_committed_message_is_not_resent_as_a_half_message(to, monkeypatch) -> None:
    monkeypatch.setattr(job_requests, "is_writable", AsyncMock(return_value=False))
    sent: list[dict[str, str]] = []

    async def send(*_args: Any, properties: dict[str, str], **_how: Any) -> None:
        sent.append(properties)

    original = {"TRAN_MSG": "true", "PGROUP": "payers", "__transactionId__": "U1", "colour": "red"}
    letter: Any = SimpleNamespace(topic="pay", properties=original, body=b"pay", tag=None, keys=())
    letter.queue, letter.queue_offset = Queue("%DLQ%shop", "broker-a", 0), 40
    letter.compression, letter.stored_at = None, datetime.fromtimestamp(1, UTC)
    letter.group = letter.priority = None
    letter.message_id, letter.offset_message_id = "U1", "7F00000100002A9F00000000000000FF"
    client: Any = SimpleNamespace(send=send)
    await resend_dead_letter(client, letter, "shop", to)

    # The keys are stored in messages, so later releases must derive the same ones.
    keys = "resent-fc8e00b6cb32fc50-block-1 resent-fc8e00b6cb32fc50-40"
    proof = {"RESEND_PROOF": "80f1e59e95f7bb6e93aaaa14547f0538"} if to else {}
    assert [{"colour": "red", "RESEND_KEYS": keys, **proof}] == sent
