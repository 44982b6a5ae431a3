"""Tests for what a member knows about its peers, and whether its data directory may vote."""

import pytest
from attrs import evolve

from dledger_py.ledger.config import LedgerConfig
from dledger_py.ledger.membership.member_info import Details, encode
from dledger_py.ledger.membership.members import LOCATION_HASH_BIT, Members
from dledger_py.ledger.peers.peer_frames import (
    HELLO_LIMIT_BYTES,
    Hello,
    PeerFrameError,
    encode_hello,
)
from dledger_py.raft.membership import Configuration
from dledger_py.raft.membership import encode as encode_configuration
from dledger_py.storage import DirectoryId

PEERS = {"n0": "h0:1", "n1": "h1:1", "n2": "h2:1"}
CONFIG = LedgerConfig(node="n0", peers=PEERS, data_dir="nowhere")
OWN = Details(address="h0:1", directory_id=100, contact="c0")


def configuration(learners=(), old=(), **directory_ids):
    """Return a configuration with the voters n0, n1 and n2 and these directory ids."""
    return Configuration(
        voters=tuple(PEERS),
        learners=learners,
        voters_old=old,
        details=tuple(
            (name, encode(Details(address=f"{name}.new:2", directory_id=directory_id)))
            for name, directory_id in directory_ids.items()
        ),
    )


def members(*, older=False, **directory_ids):
    return Members(CONFIG, OWN, DirectoryId(100, older), configuration(**directory_ids), index=5)


def hello(**fields):
    common = {"cluster": "dledger", "group": "broker-a", "sender": "n1", "receiver": "n0"}
    return Hello(**{**common, "incarnation": 1, "directory_id": 101, "address": "h1:1", **fields})


def test_a_hello_with_ten_long_host_names_fits_its_limit_and_keeps_the_directory_ids():
    names = [f"n{number}" for number in range(10)]
    details = Details(address="h" * 80 + ":1", contact="h" * 80 + ":2", site="west")
    large = Configuration(
        voters=tuple(names),
        details=tuple(
            (name, encode(evolve(details, directory_id=100 + n))) for n, name in enumerate(names)
        ),
    )
    sent = members(n0=100, n1=101).hello_to("n1", 1, (9, encode_configuration(large)))
    receiver = members(n0=100, n1=101)
    receiver.record_hello(evolve(sent, sender="n1", directory_id=101, receiver_directory_id=100))

    assert len(encode_hello(sent)) <= HELLO_LIMIT_BYTES
    assert 109 == receiver.known_directory_id_of("n9")


def test_initial_members_vote_before_any_directory_id_is_written():
    assert members().has_vote


def test_unrecorded_directory_cannot_vote_once_other_ids_are_recorded():
    assert not members(n1=101).has_vote
    assert not members(n0=99, n1=101).has_vote
    assert members(n0=100, n1=101).has_vote
    assert members(older=True, n1=101).has_vote


def test_announcing_a_member_does_not_change_who_may_vote():
    assert members(learners=("n3",), n3=0).has_vote
    assert not members(learners=("n3",), n3=103).has_vote


def test_member_with_an_empty_directory_learns_that_its_peers_have_a_log():
    table = members()
    table.record_hello(hello(completed=True))
    assert not table.has_vote

    table.record_hello(hello(completed=True, receiver_directory_id=100))
    assert table.has_vote


def test_an_emptied_member_of_a_restored_group_does_not_vote_before_its_id_is_recorded():
    restored = members()
    emptied = Members(CONFIG, OWN, DirectoryId(100, False), configuration(), index=0)
    for table in (restored, emptied):
        table.record_hello(hello(configuration_index=5))
    assert (True, False) == (restored.has_vote, emptied.has_vote)

    emptied.use(configuration(), 5)
    assert not emptied.has_vote

    emptied.use(configuration(n0=100, n1=101), 7)
    assert emptied.has_vote


@pytest.mark.parametrize(("other_id", "is_accepted"), [(92, True), (102, False)])
def test_an_unrecorded_member_recognises_its_group_by_another_directory(other_id, is_accepted):
    newer = encode_configuration(configuration(n0=0, n1=101, n2=other_id))
    greeting = hello(configuration_index=9, configuration=newer)
    table = members(n0=90, n1=91, n2=92)

    assert is_accepted == (table.directory_rejection(greeting) is None)


@pytest.mark.parametrize("logged_id", [90, 100], ids=["catching up", "returning"])
def test_a_member_accepts_its_group_after_all_other_directories_were_replaced(logged_id):
    newer = encode_configuration(configuration(n0=100, n1=101, n2=102))
    greeting = hello(receiver_directory_id=100, configuration_index=9, configuration=newer)
    table = members(n0=logged_id, n1=91, n2=92)

    assert table.directory_rejection(evolve(greeting, directory_id=7))
    assert table.directory_rejection(evolve(greeting, receiver_directory_id=0))
    assert table.directory_rejection(evolve(greeting, configuration_index=5))
    assert table.directory_rejection(greeting) is None

    table.record_hello(greeting)

    assert 102 == table.hello_to("n2", 1, (0, b"")).receiver_directory_id
    assert table.directory_rejection(hello(directory_id=91))


def test_right_to_vote_is_not_revoked_once_granted():
    table = members()
    table.use(configuration(n0=100, n1=101), 6)
    table.use(configuration(n1=101), 7)

    assert table.has_vote


@pytest.mark.parametrize(
    "fields,reason",
    [
        ({"cluster": "x"}, "'n1' belongs to cluster 'x', not to 'dledger'"),
        ({"group": "x"}, "'n1' belongs to group 'x', not to 'broker-a'"),
        ({"receiver": "n2"}, "'n1' tried to connect to 'n2', but reached 'n0'"),
        ({"sender": "n0"}, "another process also claims to be 'n0'"),
        ({"receiver_directory_id": 7}, "'n1' expects an older data directory for 'n0'"),
    ],
)
def test_hellos_from_other_clusters_groups_and_directories_are_rejected(fields, reason):
    table = members(n0=100, n1=101)

    assert table.rejection(hello()) is None
    assert table.rejection(hello(receiver_directory_id=100)) is None
    assert reason in (table.rejection(hello(**fields)) or "")


def hello_from_n1(index, configuration, **fields):
    """Return a hello from n1 that reports this configuration as committed."""
    common = {"receiver_directory_id": 100, "configuration_index": index}
    return hello(**{**common, "configuration": encode_configuration(configuration), **fields})


def test_member_whose_directory_id_differs_from_the_log_is_unknown():
    table = members(n0=100, n1=101)

    assert table.directory_rejection(hello()) is None
    assert table.directory_rejection(hello(sender="n2", directory_id=9)) is None
    assert "'n1' has a different data directory" in (
        table.directory_rejection(hello(directory_id=7)) or ""
    )


def test_known_member_can_report_a_new_data_directory():
    table = members(n0=100, n1=101, n2=102)
    new = hello(sender="n2", directory_id=202)
    assert table.directory_rejection(new) is not None
    assert 102 == table.hello_to("n2", 1, (0, b"")).receiver_directory_id

    table.record_hello(hello_from_n1(6, configuration(n0=100, n1=101, n2=202)))
    assert table.directory_rejection(new) is None
    assert table.directory_rejection(hello(sender="n2", directory_id=102)) is not None
    assert 202 == table.hello_to("n2", 1, (0, b"")).receiver_directory_id
    assert 102 == table.directory_id_of("n2"), "that is what the log says"

    table.record_hello(hello_from_n1(5, configuration(n0=100, n1=101, n2=102)))
    assert table.directory_rejection(new) is None, "what is older is not news"

    table.use(configuration(n0=100, n1=101, n2=302), 6)
    assert table.directory_rejection(new) is not None, "the log itself is as new"


def test_member_without_a_recorded_directory_id_may_present_any_id():
    table = members(n0=100, n1=101, n2=102)
    table.record_hello(hello_from_n1(6, configuration(n0=100, n1=101, n2=0)))

    assert table.directory_rejection(hello(sender="n2", directory_id=202)) is None


@pytest.mark.parametrize(
    "fields",
    [
        {"configuration_index": 5},
        {"receiver_directory_id": 0},
        {"directory_id": 0},
        {"sender": "n7", "directory_id": 107},
    ],
    ids=["not later", "for another directory", "without a directory id", "a non-member"],
)
def test_newer_configurations_are_accepted_only_from_known_members(fields):
    table = members(n0=100, n1=101, n2=102)
    table.record_hello(hello_from_n1(6, configuration(n0=100, n1=101, n2=202), **fields))

    assert table.directory_rejection(hello(sender="n2", directory_id=202)) is not None


def test_hello_that_cannot_be_decoded_is_rejected():
    table = members(n0=100, n1=101)
    with pytest.raises(PeerFrameError, match="cannot decode the configuration from 'n1'"):
        table.record_hello(evolve(hello_from_n1(6, configuration()), configuration=b"rubbish"))


def test_hello_reports_the_committed_configuration_but_not_the_initial_one():
    committed = encode_configuration(configuration())
    greeting = members().hello_to("n1", 1, (6, committed))
    assert (6, committed) == (greeting.configuration_index, greeting.configuration)

    greeting = members().hello_to("n1", 1, (0, committed))
    assert (0, b"") == (greeting.configuration_index, greeting.configuration)


def test_a_hello_omits_initial_members_that_do_not_fit():
    def hello_with(contact):
        own = evolve(OWN, contact=contact)
        initial_member = Members(
            CONFIG, own, DirectoryId(100, False), Configuration(voters=tuple(PEERS)), 0
        )
        return initial_member.hello_to("n1", 1, (0, b""))

    assert hello_with("c0").configuration
    assert not hello_with("c" * 900).configuration
    assert hello_with("c" * 900).address


def test_member_with_a_wiped_directory_learns_that_peers_expect_another_id():
    reason = members(n1=101).rejection(hello(receiver_directory_id=7))

    assert reason == "'n1' expects a different data directory for 'n0'"


def test_a_non_member_may_connect():
    assert members(n1=101).rejection(hello(sender="n7", directory_id=7)) is None


def test_changed_details_are_marked_for_writing_to_the_log():
    table = members()
    assert (("n0", OWN),) == table.outdated_details()

    table.record_hello(hello(contact="c1"))
    table.record_hello(hello(sender="n7"))
    reported = Details(address="h1:1", directory_id=101, contact="c1")
    assert (("n0", OWN), ("n1", reported)) == table.outdated_details()
    assert not table.all_voters_connected

    table.record_hello(hello(sender="n2", address="h2:1", directory_id=102))
    assert table.all_voters_connected
    described = (("n0", encode(OWN)), ("n1", encode(reported)))
    table.use(Configuration(voters=tuple(PEERS), details=described), 6)
    assert ["n2"] == [name for name, _ in table.outdated_details()]


def test_learner_stays_a_learner_whatever_it_reports_about_itself():
    stays = Details(address="h3:1", stays_learner=True)
    table = members()
    described = (("n3", encode(stays)),)
    table.use(Configuration(voters=tuple(PEERS), learners=("n3",), details=described), 6)
    table.record_hello(hello(sender="n3", address="h3:2", directory_id=103))
    reported = dict(table.outdated_details())

    assert Details(address="h3:2", directory_id=103, stays_learner=True) == reported["n3"]


def test_member_address_comes_from_the_settings_first_and_then_from_the_log():
    table = members(n1=101)

    assert {"n1": ("h1:1", "n1.new:2"), "n2": ("h2:1",)} == table.others()


def places(table):
    return {value for value in table.folders() if value >= LOCATION_HASH_BIT}


def test_copied_group_has_the_original_directory_ids_at_different_locations():
    written = configuration(n0=100, n1=101, n2=102)
    at_home = {name: Details(address=PEERS[name], contact=f"{name}:9") for name in PEERS}
    details = tuple(
        (name, encode(evolve(original, directory_id=100 + number)))
        for number, (name, original) in enumerate(at_home.items())
    )
    written = evolve(written, details=details)
    original = Members(CONFIG, OWN, DirectoryId(100, False), written, index=5)
    moved = {name: f"copy-{address}" for name, address in PEERS.items()}
    config = evolve(CONFIG, peers=moved)
    own = evolve(OWN, address=moved["n0"], contact="copy:9")
    copy = Members(config, own, DirectoryId(100, False), written, index=5)

    assert {"n1": ("copy-h1:1",), "n2": ("copy-h2:1",)} == copy.others()
    assert {100, 101, 102} == set(original.folders()) - places(original)
    assert {100, 101, 102} == set(copy.folders()) - places(copy)
    assert places(original)
    assert places(copy)
    assert places(original).isdisjoint(places(copy))
    # All details are rewritten together. Absent members get their addresses from the settings.
    assert moved == {name: details.address for name, details in copy.outdated_details()}


def test_roles_are_shown_while_the_voters_change():
    table = members()
    table.use(
        Configuration(voters=("n1", "n2", "n3"), voters_old=("n0", "n1", "n2"), learners=("n4",)), 6
    )

    assert {"n0": "leaving", "n1": "voter", "n2": "voter", "n3": "joining", "n4": "learner"} == {
        view.name: view.role for view in table.views()
    }


KNOWN = configuration(n0=100, n1=101, n2=102)
REMOVED = Configuration(
    voters=("n0", "n2"), details=tuple(item for item in KNOWN.details if item[0] != "n1")
)
ANNOUNCED = evolve(
    REMOVED,
    learners=("n1",),
    details=(*REMOVED.details, ("n1", encode(Details(address="h1:1")))),
)


@pytest.mark.parametrize("steps", [(REMOVED, ANNOUNCED), (ANNOUNCED,)])
def test_earlier_details_of_an_announced_member_are_forgotten(steps):
    table = members()
    table.record_hello(hello(directory_id=101))
    table.use(KNOWN, 6)
    announced = [table.use(step, 7) for step in steps][-1]
    forgotten = table.outdated_details()
    again = table.use(ANNOUNCED, 8)
    table.record_hello(hello(directory_id=7))

    assert ("n1",) == announced
    assert () == again
    assert "n1" not in dict(forgotten)
    assert 7 == dict(table.outdated_details())["n1"].directory_id
