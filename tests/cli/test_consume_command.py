"""Tests of what `dledger consume` does to a consumer group."""

import pytest


@pytest.mark.parametrize("selection", [("--tag", "paid"), ("--sql", "TAGS = 'paid'")])
def test_a_filter_skips_a_groups_messages_only_if_forced(rocketmq, dledger, monkeypatch, selection):
    monkeypatch.setenv("DLEDGER_NAMESRV", rocketmq.address)
    for tag in ("refunded", "paid"):
        dledger("send", "Orders", tag, "--tag", tag, "--group", "alice")
    consume = ("consume", "Orders", "-g", "billing", "-c", "1")

    refused = dledger(*consume, *selection)

    assert (1, "") == (refused.code, refused.out)
    assert "--force" in refused.err
    assert "refunded\n" == dledger(*consume).out
    assert "paid\n" == dledger(*consume, *selection, "--force").out
