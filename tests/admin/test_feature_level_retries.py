"""Admin requests wait briefly for a new broker group to raise its feature level."""

import pytest

from dledger_py.admin import Admin
from dledger_py.admin.requests.requester import FEATURE_LEVEL_RETRIES, Requester, ask
from dledger_py.client.errors import ResponseError
from dledger_py.remoting.commands.groups import CreateGroup
from dledger_py.remoting.wire.codes import ResponseCode

TOO_EARLY = ResponseCode.VERSION_NOT_SUPPORTED


def respond_with(monkeypatch, codes):
    """Fail with each of the codes in turn, and then succeed."""

    async def ask_once(_self, _address, _request, _body, _accept, _timeout_s):
        if codes:
            raise ResponseError(codes.pop(0), "refused")
        return "done"

    monkeypatch.setattr(Requester, "_ask_once", ask_once)


async def test_a_request_succeeds_once_the_level_has_been_raised(monkeypatch, autojump_clock):
    respond_with(monkeypatch, [TOO_EARLY] * FEATURE_LEVEL_RETRIES)

    assert "done" == await ask(Admin("127.0.0.1:1"), "127.0.0.1:1", CreateGroup())


@pytest.mark.parametrize(
    "codes", [[TOO_EARLY] * (FEATURE_LEVEL_RETRIES + 1), [ResponseCode.SYSTEM_ERROR]]
)
async def test_lasting_and_unrelated_errors_are_raised(monkeypatch, autojump_clock, codes):
    respond_with(monkeypatch, list(codes))

    with pytest.raises(ResponseError, match="refused"):
        await ask(Admin("127.0.0.1:1"), "127.0.0.1:1", CreateGroup())
