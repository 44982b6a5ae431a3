"""What one member knows of the others, and whether its own data directory may vote."""

import pytest
from attrs import evolve

from dledger_py.ledger.config import LedgerConfig
from dledger_py.ledger.details import Details, encode
from dledger_py.ledger.members import LOCATION_HASH_BIT, Members
from dledger_py.ledger.peer_frames import Hello, PeerFrameError
from dledger_py.raft.membership import Configuration
from dledger_py.raft.membership import encode as encode_configuration
from dledger_py.storage import DirectoryId

PEERS = {"n0": "h0:1", "n1": "h1:1", "n2": "h2:1"}
CONFIG = LedgerConfig(node="n0", peers=PEERS, data_dir="nowhere")
OWN = Details(address="h0:1", directory_id=100, contact="c0")


def configuration(learners=(), old=(), **directory_ids):
    """Voters n0, n1, n2, with these directory ids."""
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


def test_initial_members_vote_before_any_directory_id_is_written():
    assert members().has_vote


def test_a_folder_that_is_not_written_down_where_others_are_has_no_vote():
    assert not members(n1=101).has_vote
    assert not members(n0=99, n1=101).has_vote
    assert members(n0=100, n1=101).has_vote
    assert members(older=True, n1=101).has_vote


def test_an_announced_member_changes_no_vote():
    assert members(learners=("n3",), n3=0).has_vote
    assert not members(learners=("n3",), n3=103).has_vote


def test_a_folder_without_a_log_hears_of_the_others_log():
    one = members()
    one.record_hello(hello(completed=True))
    assert not one.has_vote

    one.record_hello(hello(completed=True, receiver_directory_id=100))
    assert one.has_vote


def test_a_vote_that_was_given_stays_given():
    one = members()
    one.use(configuration(n0=100, n1=101), 6)
    one.use(configuration(n1=101), 7)

    assert one.has_vote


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
def test_hellos_of_other_clusters_groups_and_directories_are_refused(fields, reason):
    one = members(n0=100, n1=101)

    assert one.rejection(hello()) is None
    assert one.rejection(hello(receiver_directory_id=100)) is None
    assert reason in (one.rejection(hello(**fields)) or "")


def told_by_n1(index, configuration, **fields):
    """A hello of n1, which knows this configuration to be committed."""
    common = {"receiver_directory_id": 100, "configuration_index": index}
    return hello(**{**common, "configuration": encode_configuration(configuration), **fields})


def test_a_member_with_another_folder_than_the_log_says_is_unknown():
    one = members(n0=100, n1=101)

    assert one.directory_rejection(hello()) is None
    assert one.directory_rejection(hello(sender="n2", directory_id=9)) is None
    assert "'n1' has a different data directory" in (
        one.directory_rejection(hello(directory_id=7)) or ""
    )


def test_a_known_member_tells_of_a_new_data_directory():
    one = members(n0=100, n1=101, n2=102)
    new = hello(sender="n2", directory_id=202)
    assert one.directory_rejection(new) is not None
    assert 102 == one.hello_to("n2", 1, (0, b"")).receiver_directory_id

    one.record_hello(told_by_n1(6, configuration(n0=100, n1=101, n2=202)))
    assert one.directory_rejection(new) is None
    assert one.directory_rejection(hello(sender="n2", directory_id=102)) is not None
    assert 202 == one.hello_to("n2", 1, (0, b"")).receiver_directory_id
    assert 102 == one.directory_id_of("n2"), "that is what the log says"

    one.record_hello(told_by_n1(5, configuration(n0=100, n1=101, n2=102)))
    assert one.directory_rejection(new) is None, "what is older is no news"

    one.use(configuration(n0=100, n1=101, n2=302), 6)
    assert one.directory_rejection(new) is not None, "the log itself is as new"


def test_a_member_without_a_directory_id_may_come_with_any():
    one = members(n0=100, n1=101, n2=102)
    one.record_hello(told_by_n1(6, configuration(n0=100, n1=101, n2=0)))

    assert one.directory_rejection(hello(sender="n2", directory_id=202)) is None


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
def test_only_known_members_tell_of_newer_configurations(fields):
    one = members(n0=100, n1=101, n2=102)
    one.record_hello(told_by_n1(6, configuration(n0=100, n1=101, n2=202), **fields))

    assert one.directory_rejection(hello(sender="n2", directory_id=202)) is not None


def test_what_cannot_be_read_is_refused():
    one = members(n0=100, n1=101)
    with pytest.raises(PeerFrameError, match="'n1' sent a configuration that cannot be decoded"):
        one.record_hello(evolve(told_by_n1(6, configuration()), configuration=b"rubbish"))


def test_a_hello_tells_what_is_committed_but_not_how_the_group_began():
    told = members().hello_to("n1", 1, (6, b"configuration"))
    assert (6, b"configuration") == (told.configuration_index, told.configuration)

    told = members().hello_to("n1", 1, (0, b"configuration"))
    assert (0, b"") == (told.configuration_index, told.configuration)


def test_a_hello_omits_initial_members_that_do_not_fit():
    def told(contact):
        own = evolve(OWN, contact=contact)
        initial_member = Members(
            CONFIG, own, DirectoryId(100, False), Configuration(voters=tuple(PEERS)), 0
        )
        return initial_member.hello_to("n1", 1, (0, b""))

    assert told("c0").configuration
    assert not told("c" * 900).configuration
    assert told("c" * 900).address


def test_an_emptied_folder_learns_that_the_others_know_another():
    reason = members(n1=101).rejection(hello(receiver_directory_id=7))

    assert reason == "'n1' expects a different data directory for 'n0'"


def test_a_non_member_may_connect():
    assert members(n1=101).rejection(hello(sender="n7", directory_id=7)) is None


def test_changed_details_are_to_be_written_to_the_log():
    one = members()
    assert (("n0", OWN),) == one.outdated_details()

    one.record_hello(hello(contact="c1"))
    one.record_hello(hello(sender="n7"))
    told = Details(address="h1:1", directory_id=101, contact="c1")
    assert (("n0", OWN), ("n1", told)) == one.outdated_details()
    assert not one.all_voters_connected

    one.record_hello(hello(sender="n2", address="h2:1", directory_id=102))
    assert one.all_voters_connected
    described = (("n0", encode(OWN)), ("n1", encode(told)))
    one.use(Configuration(voters=tuple(PEERS), details=described), 6)
    assert ["n2"] == [name for name, _ in one.outdated_details()]


def test_a_learner_stays_one_whatever_it_says_of_itself():
    stays = Details(address="h3:1", stays_learner=True)
    one = members()
    described = (("n3", encode(stays)),)
    one.use(Configuration(voters=tuple(PEERS), learners=("n3",), details=described), 6)
    one.record_hello(hello(sender="n3", address="h3:2", directory_id=103))
    told = dict(one.outdated_details())

    assert Details(address="h3:2", directory_id=103, stays_learner=True) == told["n3"]


def test_where_a_member_is_comes_from_the_settings_first_and_then_from_the_log():
    one = members(n1=101)

    assert {"n1": ("h1:1", "n1.new:2"), "n2": ("h2:1",)} == one.others()


def places(one):
    return {each for each in one.folders() if each >= LOCATION_HASH_BIT}


def test_a_copied_group_has_the_folders_of_the_original_at_other_places():
    written = configuration(n0=100, n1=101, n2=102)
    at_home = {name: Details(address=PEERS[name], contact=f"{name}:9") for name in PEERS}
    details = tuple(
        (name, encode(evolve(each, directory_id=100 + number)))
        for number, (name, each) in enumerate(at_home.items())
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
    # All are written anew at once, absent members with the addresses in the settings.
    assert moved == {name: each.address for name, each in copy.outdated_details()}


def test_roles_are_shown_while_the_voters_change():
    one = members()
    one.use(
        Configuration(voters=("n1", "n2", "n3"), voters_old=("n0", "n1", "n2"), learners=("n4",)), 6
    )

    assert {"n0": "leaving", "n1": "voter", "n2": "voter", "n3": "joining", "n4": "learner"} == {
        each.name: each.role for each in one.views()
    }


KNOWN = configuration(n0=100, n1=101, n2=102)
REMOVED = Configuration(
    voters=("n0", "n2"), details=tuple(each for each in KNOWN.details if each[0] != "n1")
)
ANNOUNCED = evolve(
    REMOVED,
    learners=("n1",),
    details=(*REMOVED.details, ("n1", encode(Details(address="h1:1")))),
)


@pytest.mark.parametrize("steps", [(REMOVED, ANNOUNCED), (ANNOUNCED,)])
def test_earlier_details_of_an_announced_member_are_forgotten(steps):
    one = members()
    one.record_hello(hello(directory_id=101))
    one.use(KNOWN, 6)
    announced = [one.use(each, 7) for each in steps][-1]
    forgotten = one.outdated_details()
    again = one.use(ANNOUNCED, 8)
    one.record_hello(hello(directory_id=7))

    assert ("n1",) == announced
    assert () == again
    assert "n1" not in dict(forgotten)
    assert 7 == dict(one.outdated_details())["n1"].directory_id
