"""Planted bugs in broker groups that stop, close or pause, in repeated sends and in signatures."""

from chaos.sim.search.planted.planting import Bug
from dledger_py.access import guard
from dledger_py.broker.registration import placements
from dledger_py.broker.state.closure import Closure
from dledger_py.broker.state.idempotency_keys import IdempotencyKeys
from dledger_py.broker.state.resizes import Resizes
from dledger_py.client.transport.route_tables import parse_route
from dledger_py.namesrv.queue_lists import QueueLists

BUGS = (
    Bug(
        key="absent_group_unlisted",
        name="A queue list omits a broker group that is down.",
        finding="move:",
        edits=(
            (QueueLists._count_of_absent, "known[name].removed:", "known[name].removed or bug():"),
        ),
    ),
    Bug(
        key="all_keys_wait",
        name="All keys wait for a broker group that is down.",
        finding="send:",
        edits=(
            (
                parse_route,
                "frozenset(listed.keys() - writable.keys())",
                "bug(down := frozenset(listed.keys() - writable.keys()),"
                " down and frozenset(listed))",
            ),
        ),
    ),
    Bug(
        key="closed_group_accepts",
        name="A closed broker group accepts ordered messages.",
        finding="closed:",
        edits=(
            (
                Closure.rejects,
                "dict(topic.attributes))",
                "dict(topic.attributes)) and not bug()",
            ),
        ),
    ),
    Bug(
        key="closed_group_writable",
        name="A closed broker group registers its topics as writable.",
        finding="closed:",
        edits=((placements._closed, "= PERM_WRITE", "= bug(PERM_WRITE, 0)"),),
    ),
    Bug(
        key="snapshot_omits_pauses",
        name="A snapshot omits the paused topics.",
        finding="snapshot:",
        edits=(
            (
                Resizes.rows,
                "sorted(self.by_topic.values())",
                "bug(sorted(self.by_topic.values()), [])",
            ),
        ),
    ),
    Bug(
        key="snapshot_omits_retirement",
        name="A snapshot omits the stage of a retirement.",
        finding="snapshot:",
        edits=((Closure.row, "int(self.stage)", "bug(int(self.stage), 0)"),),
    ),
    Bug(
        key="idempotency_key_forgotten",
        name="An idempotency key is forgotten after 3 s.",
        finding="copy:",
        edits=(
            (
                IdempotencyKeys.find,
                "< IDEMPOTENCY_WINDOW_MS",
                "< IDEMPOTENCY_WINDOW_MS and not (now_ms - first.stamped_ms >= 3000 and bug())",
            ),
        ),
    ),
    Bug(
        key="any_signature_passes",
        name="A server does not verify the signature of a known user.",
        finding="access:",
        edits=(
            (
                guard.Guard._authenticate,
                "is_signed_with(account.secret, frame)",
                "(is_signed_with(account.secret, frame) or bug())",
            ),
        ),
    ),
)
