"""Tests which data directories a member accepts after a promotion has forked the log."""

from itertools import product

import pytest
from attrs import evolve

from dledger_py.ledger.config import LedgerConfig
from dledger_py.ledger.membership.member_info import Details, Fork, encode
from dledger_py.ledger.membership.members import Members
from dledger_py.raft import membership
from dledger_py.storage import DirectoryId
from dledger_py.terms import first_term_of

IDS = {"n0": 100, "n1": 101, "n2": 102}
PEERS = {name: f"{name}:1" for name in IDS}
FORK = Fork(commit=6, index=6, term=2)


def configuration(fork=None, **replaced):
    """Return a configuration with the voters n0 and n1 and the standby member n2."""

    def details(name, number):
        site = "west" if name == "n2" else "main"
        return encode(Details(address=PEERS[name], directory_id=number, site=site, fork=fork))

    encoded = tuple((name, details(name, number)) for name, number in (IDS | replaced).items())
    return membership.Configuration(voters=("n0", "n1"), learners=("n2",), details=encoded)


def member(logged, epoch, index, name="n0", number=100):
    config = LedgerConfig(node=name, peers=PEERS, data_dir="nowhere")
    own, directory = Details(address=PEERS[name], directory_id=number), DirectoryId(number, False)
    return Members(config, own, directory, logged, index, last_term=lambda: first_term_of(epoch))


def hello_from(name, number, epoch, index, fork=None):
    """Return a hello to n0 from a member whose own log records it with the id `number`."""
    logged = configuration(fork, **{name: number})
    sender = member(logged, epoch, index, name, number)
    return sender.hello_to("n0", 1, (index, membership.encode(logged)), first_term_of(epoch))


@pytest.mark.parametrize("our_fork", [None, FORK])
@pytest.mark.parametrize("their_fork", [None, FORK])
def test_only_a_later_epoch_or_index_replaces_the_directory_of_a_voter(our_fork, their_fork):
    for ours, theirs in product(product(range(3), (9, 50)), repeat=2):
        table = member(configuration(our_fork), *ours)
        hello = hello_from("n1", 77, *theirs, their_fork)
        assert (theirs > ours) == (table.directory_rejection(hello) is None)
        table.record_hello(hello)
        assert (77 if theirs > ours else 101) == table.known_directory_id_of("n1")


def test_the_real_forks_from_an_older_release_show_its_epoch():
    unreduced = membership.encode(configuration(FORK, n1=77))
    hello = evolve(hello_from("n1", 77, 1, 9), configuration=unreduced)

    assert member(configuration(), 1, 50).directory_rejection(hello)
    assert member(configuration(), 1, 8).directory_rejection(hello) is None


@pytest.mark.parametrize(
    ("epoch", "index", "is_accepted"), [(1, 7, True), (1, 6, False), (0, 50, False), (2, 8, False)]
)
def test_the_old_site_vouches_only_for_replacements_after_the_fork(epoch, index, is_accepted):
    table = member(configuration(evolve(FORK, term=first_term_of(1))), 2, 9)

    assert is_accepted == (table.directory_rejection(hello_from("n2", 77, epoch, index)) is None)


def test_only_one_directory_takes_the_place_of_a_lost_replacement():
    logged = configuration(FORK)
    table = member(logged, 1, 9)
    table.record_hello(hello_from("n2", 78, 0, 8))
    recorded = {name: encode(details) for name, details in table.outdated_details()}
    table.use(evolve(logged, details=tuple((dict(logged.details) | recorded).items())), 10)

    assert 78 == table.directory_id_of("n2")
    assert table.directory_rejection(hello_from("n2", 77, 0, 7))
