"""The parts of the gate, which must all pass in one run.

A part belongs here only if it draws nothing at random, and if a busy machine cannot fail it. The
samples of interop and chaos therefore leave out every scenario that limits the length of a pause.
"""

from typing import Final

from release import needs
from release.parts import ALONE, BACKGROUND, SHARED, Part

SEED: Final = 1
"""This selects the sample of the tests."""

MINUTES_MAX: Final = 90
"""The limit for the expected durations of all parts together."""

_SAMPLE: Final = "PYTEST_OPTIONS=--sample-seed={seed}"
_EXHAUSTIVE: Final = "PYTEST_OPTIONS='--exhaustive --sample-seed={seed}'"
_REMOTING_CLIENTS: Final = "java55 go node python"
_GRPC_CHECKS: Final = "simple push fifo-simple transactions"

PARTS: Final = (
    Part("static-checks", 2, SHARED, "check"),
    Part("manual", 2, SHARED, "docs", (needs.SPHINX,)),
    Part(
        "tests",
        13,
        ALONE,
        (f"pytest {_SAMPLE} IGNORED='tests/sim tests/released'", f"pytest-pure {_SAMPLE}"),
        (needs.GCC, needs.HISTORY, needs.ROOT),
    ),
    # These tests replay the saved stories, and hunt the planted bugs, including the core's mutants.
    Part("simulations", 10, BACKGROUND, f"pytest-sim {_EXHAUSTIVE}"),
    Part(
        "earlier-releases",
        4,
        ALONE,
        f"pytest {_EXHAUSTIVE} TESTS=tests/released",
        (needs.GCC, needs.HISTORY),
    ),
    Part(
        "interop-remoting",
        1,
        ALONE,
        f"interop BUILD=0 JOBS=1 CLIENTS='{_REMOTING_CLIENTS}' SCENARIOS='steady sql transactions'",
        (needs.JAVA, needs.GO, needs.NODE, needs.client_programs(_REMOTING_CLIENTS, "steady")),
    ),
    Part(
        "interop-mqadmin",
        2.5,
        ALONE,
        "interop BUILD=0 CLIENTS=java55 SCENARIOS='mqadmin mqadmin-users'",
        (needs.JAVA, needs.client_programs("java55", "mqadmin")),
    ),
    Part(
        "interop-grpc",
        1,
        ALONE,
        f"interop BUILD=0 CLIENTS=java SCENARIOS=grpc-brokers CHECKS='{_GRPC_CHECKS}'",
        (needs.JAVA, needs.client_programs("java", "grpc-brokers")),
    ),
    Part(
        "chaos-leader-kills",
        1,
        ALONE,
        ("chaos SCENARIO=leader-kills TIMES=3", "chaos SCENARIO=leader-kills TIMES=2 ALL=1"),
    ),
    Part("chaos-full-disk", 1, ALONE, "chaos SCENARIO=full-disk", (needs.ROOT,)),
)
