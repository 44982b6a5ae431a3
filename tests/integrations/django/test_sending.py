"""Tests the project's client and `send_on_commit`."""

from contextlib import suppress

import pytest
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import transaction
from django.test import override_settings

from dledger_py.client import ClusterUrl, NoQueue
from dledger_py.integrations.django import get_client, send_on_commit
from dledger_py.integrations.django.project import choose_connection
from dledger_py.integrations.django.sending import connect_arguments


def test_only_what_is_committed_is_sent(project, rocketmq):
    def sent():
        return [message.text for message in rocketmq.messages("Orders")]

    send_on_commit("Orders", "without a transaction")
    with suppress(KeyError), transaction.atomic():
        send_on_commit("Orders", "rolled back")
        raise KeyError
    with transaction.atomic(using="persistent"):
        with transaction.atomic():
            order = {"id": 1}
            send_on_commit("Orders", json=order, tag="placed")
            order["id"] = 2
            send_on_commit("Orders", "other database", using="persistent")
            with suppress(KeyError), transaction.atomic():
                send_on_commit("Orders", "savepoint rolled back")
                raise KeyError
            assert ["without a transaction"] == sent()
        assert ["without a transaction", '{"id":1}'] == sent()
    assert ["without a transaction", '{"id":1}', "other database"] == sent()
    rocketmq.assert_delivered("Orders", '{"id":1}', tag="placed")


def test_a_failed_send_is_raised_at_the_commit_unless_it_is_robust(project, rocketmq, caplog):
    def place(**options):
        with transaction.atomic():
            send_on_commit("Orders", "fails", queue=99, **options)
            send_on_commit("Orders", "later")

    rocketmq.create_topic("Orders")
    with pytest.raises(NoQueue):
        place()
    rocketmq.assert_not_delivered("Orders")

    place(robust=True)
    assert "NoQueue" in caplog.text
    rocketmq.assert_delivered("Orders", "later")


@pytest.mark.parametrize("arguments", [{"json": object()}, {}, {"body": "x", "tags": "paid"}])
def test_a_mistake_is_raised_before_the_commit(django_set_up, arguments):
    with override_settings(DLEDGER={"NAME_SERVERS": "unused"}), transaction.atomic():
        with pytest.raises(TypeError):
            send_on_commit("Orders", **arguments)
        assert [] == transaction.get_connection().run_on_commit


@pytest.mark.parametrize(
    ("setting", "text"),
    [
        ({}, "the name servers are not set"),
        ("mq:9876", "must be a dict"),
        ({"name_servers": "mq:9876"}, "unknown key 'name_servers'; its keys are NAME_SERVERS"),
    ],
)
def test_a_wrong_setting_is_explained(django_set_up, setting, text):
    with override_settings(DLEDGER=setting), pytest.raises(ImproperlyConfigured, match=text):
        get_client()


URL = ClusterUrl.parse("dledgers://shop:hunter2@mq1")


def test_the_url_needs_no_setting_and_is_hidden_in_one(django_set_up, monkeypatch):
    monkeypatch.setenv("DLEDGER_URL", URL.reveal())
    with override_settings(DLEDGER={}):
        assert {} == connect_arguments()
    with override_settings(DLEDGER={"NAME_SERVERS": URL.reveal()}):
        assert {"name_servers": URL} == connect_arguments()
        assert "hunter2" not in repr(settings.DLEDGER)


@pytest.mark.parametrize(
    ("setting", "given", "expected"),
    [
        ({}, {"tls": None}, {"name_servers": "default"}),
        ({"NAME_SERVERS": "set", "TLS": True}, {"tls": None}, {"name_servers": "set", "tls": True}),
        ({"NAME_SERVERS": "set"}, {"name_servers": "given"}, {"name_servers": "given"}),
        (
            {"ACCESS_KEY": "a", "SECRET_KEY": "s"},
            {"credentials_file": "f"},
            {"name_servers": "default", "credentials_file": "f"},
        ),
        ({"ACCESS_KEY": "a", "SECRET_KEY": "s"}, {"name_servers": URL}, {"name_servers": URL}),
        (
            {"NAME_SERVERS": URL.reveal()},
            {"credentials_file": "f"},
            {"name_servers": URL.without(credentials=True), "credentials_file": "f"},
        ),
    ],
)
def test_the_command_line_overrides_the_setting(django_set_up, setting, given, expected):
    with override_settings(DLEDGER=setting):
        assert expected == choose_connection(given, "default")
