"""Tests that a replacement checks its address, and does not interfere with a move."""

import pytest

from dledger_py.admin.broker_groups.replacement import replacement_address
from dledger_py.client.errors import InvalidAddress, Refused

MOVING = {"raftReplaces": "n3=n2", "raftAddresses": "n1=b:1,n2=c:1,n3=d:1"}


@pytest.mark.parametrize("node", ["n2", "n3"])
def test_neither_member_of_a_move_can_be_replaced(node):
    with pytest.raises(Refused, match="while n3 is taking the place of n2"):
        replacement_address(node, None, MOVING)


def test_another_member_can_be_replaced_during_a_move():
    assert "b:1" == replacement_address("n1", None, MOVING)


def test_the_new_member_of_a_move_can_be_replaced_once_the_old_one_has_been_removed():
    runtime = MOVING | {"raftAddresses": "n1=b:1,n3=d:1"}

    assert "d:1" == replacement_address("n3", None, runtime)


def test_whitespace_around_an_address_is_not_sent_to_the_leader():
    assert "e:1" == replacement_address("n1", " e:1\r", {})


def test_the_advice_for_an_invalid_address_is_about_peers():
    with pytest.raises(InvalidAddress, match="accepts its peers"):
        replacement_address("n1", "localhost", {})
