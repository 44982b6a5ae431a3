"""Tests the clients and the worker without the features that Windows or macOS lacks."""

import pytest

from dledger_py.client.transport.streams import describe_os_error
from tests.portability.platforms import check_worker


@pytest.mark.e2e
def test_the_clients_and_a_worker_run_without_unix_features(rocketmq):
    """This hides everything that macOS lacks too. `make suite NAME=integrations` does more."""
    check_worker("win32", rocketmq)


def test_a_windows_error_is_described_by_its_own_text():
    error = ConnectionRefusedError(22, "The remote computer refused the network connection")
    error.winerror = 1225
    assert error.strerror == describe_os_error(error)
