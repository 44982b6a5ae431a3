"""The parts of the release check. Each part runs one or more targets of the Makefile."""

from enum import Enum, auto
from typing import Final

from attrs import evolve, field, frozen

from release import needs
from release.inputs import Area, Input
from release.needs import Need


class Lane(Enum):
    ALONE = auto()
    """The part keeps both cores busy, or measures pauses, so only the background runs with it."""
    SHARED = auto()
    """The part mostly waits or uses one core, and uses only free ports or its own network."""
    BACKGROUND = auto()
    """The part does not depend on real time, so it runs at the lowest priority beside any other."""


def _as_tuple(targets: str | tuple[str, ...]) -> tuple[str, ...]:
    return (targets,) if isinstance(targets, str) else targets


@frozen
class Part:
    name: str
    minutes: float
    """The expected duration on two idle cores."""
    lane: Lane
    targets: tuple[str, ...] = field(converter=_as_tuple)
    """The arguments of each `make` command, as shell words."""
    needs: tuple[Need, ...] = ()
    inapplicable: tuple[str, ...] = ()
    """The beginnings of the reasons for skipping a test that no installation could remove."""
    inputs: tuple[Input, ...] = (Area.LOCAL_CLUSTERS,)
    """What the result depends on, in addition to `Area.CORE`.

    `dledger dev` also starts the console, but only a part that opens its pages depends on them.
    """

    def reading(self, *inputs: Input) -> Part:
        return evolve(self, inputs=(*self.inputs, *inputs))

    @property
    def recipe(self) -> str:
        """Everything that decides the result, apart from the inputs."""
        return repr((self.targets, self.needs, self.inapplicable))

    @property
    def limit_s(self) -> float:
        """The time after which the part is taken to hang. A background part may have to wait."""
        return 60 * (480 if self.lane is Lane.BACKGROUND else 15 + 5 * self.minutes)


ALONE, SHARED, BACKGROUND = Lane.ALONE, Lane.SHARED, Lane.BACKGROUND
_CLIENTS: Final = (needs.JAVA, needs.GO, needs.NODE, needs.RUST, needs.GCC, needs.CLIENT_PROGRAMS)
_NETWORKS: Final = (needs.ROOT, needs.NETWORK_TOOLS)
_DISKS: Final = (needs.ROOT, needs.EXT4, needs.LOOP_DEVICES)
_FEATURES: Final = (
    "steady failover sql sql-failover request request-failover transactions transactions-failover"
    " features killed"
)
_MIGRATIONS: Final = (
    "(5.5.0 and not check_live and not rocksdb-stopped) or (check_live and 4.9.7) or check_pending"
)
"""Every check with one of Apache's releases. All the cases would take more than half an hour."""
_ABSENT_FROM_APACHE: Final = (
    "this release has neither feature",
    "this release has both features",
    "release 4 resets only through the consumers",
)
_NOT_AWKWARD: Final = ("not on an awkward cluster",)
CELERY_SKIPS: Final = (
    # Celery has disabled these cases for every transport.
    "Broken test",
    "Randomly fails",
    # These cases need a result backend other than Redis.
    "The delay may only occur in the cache backend",
    "get_many is the key/value backend poll loop",
)
"""The reasons for which cases in Celery's integration suite may skip themselves."""

MANUAL_TESTS: Final = (
    "tests/docs",
    "tests/style",
    "tests/teams",
    "tests/release_check",
    "tests/budget",
    "tests/access/test_documented_permissions.py",
    "tests/bench/test_runner.py",
    "tests/broker/state/test_formats_page.py",
    "tests/broker/test_routes.py",
    "tests/chaos/test_sites.py",
    "tests/cli/test_suggestions.py",
    "tests/interop/test_matrix.py",
    "tests/ledger/test_peer_frames.py",
    "tests/ledger/test_tls.py",
    "tests/monitoring/test_names.py",
    "tests/raft/test_rules.py",
    "tests/released/release_notes.py",
    "tests/released/test_archives.py",
    "tests/released/test_frozen.py",
    "tests/released/test_json_keys.py",
    "tests/released/test_surface.py",
    "tests/runtime/test_client_tls.py",
    "tests/testing/test_plugin.py",
    "tests/worker/test_manual.py",
)
"""The tests that read the manual or the whole tree. Only the short part `manual` runs them."""
_MANUAL_TESTS: Final = " ".join(MANUAL_TESTS)
_TESTED: Final = (Area.TESTS, Area.CONSOLE, Area.INTEGRATIONS, Area.MIGRATION)
_RUNBOOKS: Final = tuple(
    f"docs/guide/operations/{page}.md"
    for page in (
        *("install", "access-control", "cluster-key", "growing", "backup"),
        *("load-balancer", "standby", "standby-setup"),
    )
)
"""The pages whose commands and settings the chaos scenarios execute."""
_SCHEDULER: Final = "chaos/sim/nodes/scheduling.py"
"""A fuzz target borrows this from the simulator."""
_DJANGO_GUIDE: Final = "docs/guide/applications/django.md"


def _chaos(
    scenario: str, minutes: float, *runs: str, needs: tuple[Need, ...] = (), lane: Lane = SHARED
) -> Part:
    """Return a part that runs the scenario once with the options of each of the `runs`."""
    targets = tuple(f"chaos SCENARIO={scenario} {options}" for options in runs or ("",))
    return Part(f"chaos-{scenario}", minutes, lane, targets, needs)


def _interop(name: str, minutes: float, *runs: str, lane: Lane = SHARED) -> Part:
    """Return a part that uses the programs as built, because builds cannot run concurrently."""
    targets = tuple(f"{target} BUILD=0" for target in runs)
    return Part(f"interop-{name}", minutes, lane, targets, _CLIENTS)


def _awkward(situation: str, minutes: float) -> Part:
    """Return a part that runs all the tests of clients and tools in one awkward situation."""
    options = f"SITUATIONS={situation} PYTEST_OPTIONS=--sample-files=1 IGNORED='{_MANUAL_TESTS}'"
    part = Part(
        f"awkward-{situation}",
        minutes,
        ALONE,
        f"test-awkward WORKERS=7 {options}",
        (),
        _NOT_AWKWARD,
    )
    return part.reading(*_TESTED)


def _simulators(name: str, minutes: float, target: str) -> Part:
    return Part(f"simulators-{name}", minutes, BACKGROUND, target, inputs=(Area.SIMULATORS,))


PARTS: Final = (
    Part(
        "tests",
        22,
        ALONE,
        f"pytest PYTEST_OPTIONS=--exhaustive IGNORED='tests/sim {_MANUAL_TESTS}'",
        (needs.GCC, needs.HISTORY, needs.ROOT),
    ).reading(*_TESTED, _SCHEDULER),
    _awkward("follower", 5),
    _awkward("groups", 5),
    _awkward("gap", 4),
    _awkward("slow-link", 7),
    Part(
        "awkward-django",
        25,
        SHARED,
        tuple(
            f"test-django PYTEST_OPTIONS='--awkward {situation}'"
            for situation in ("follower", "groups", "gap", "slow-link")
        ),
        (needs.DJANGO, needs.POSTGRESQL),
        _NOT_AWKWARD,
    ).reading(Area.INTEGRATIONS, _DJANGO_GUIDE),
    _simulators("brokers", 35, "sim WHOLE=1 SEED=21 RUNS=20 ALL_PAIRS=1"),
    _simulators("tests", 20, "pytest-sim PYTEST_OPTIONS=--exhaustive").reading(Area.LOCAL_CLUSTERS),
    _simulators("search", 30, "sim SEARCH=1 MINUTES=30").reading(Area.LOCAL_CLUSTERS),
    _simulators("site-rules", 3, "site-rules"),
    _simulators("raft-and-mutants", 10, "sim WHOLE_RUNS=1 MUTANTS=1"),
    _chaos("leader-kills", 0.7, "TIMES=3", "TIMES=2 ALL=1"),
    _chaos("cut-off", 0.7, "TIMES=2", "TIMES=2 ONE_WAY=1"),
    _chaos("pauses", 0.5, "TIMES=6"),
    _chaos("full-disk", 1, needs=(needs.ROOT,)),
    _chaos("membership", 0.5),
    _chaos("semantics", 1, "TIMES=4"),
    _chaos("workers", 0.7, "TIMES=3", lane=ALONE),
    _chaos("apache-clients", 2, "CLIENTS='java go node python' TIMES=2 BUILD=0", needs=_CLIENTS),
    _chaos("group-outages", 5, needs=(needs.JAVA, needs.GO), lane=ALONE),
    _chaos(
        "machines",
        10,
        "TIMES=1 BUILD=0",
        needs=(*_NETWORKS, needs.HAPROXY, needs.KEEPALIVED, *_CLIENTS),
        lane=ALONE,
    ).reading(*_RUNBOOKS),
    _chaos("first-year", 7, needs=(*_NETWORKS, needs.SYSTEMD, needs.JAVA), lane=ALONE).reading(
        *_RUNBOOKS,
    ),
    _chaos("mixed", 4, needs=(*_NETWORKS, needs.HISTORY, needs.JAVA, needs.SEAWEEDFS), lane=ALONE),
    _chaos("sites", 12, "", "FAULT=random", needs=(*_NETWORKS, needs.JAVA), lane=ALONE).reading(
        *_RUNBOOKS,
    ),
    _chaos(
        "growth",
        14,
        "",
        "SECURE=1",
        needs=(*_NETWORKS, needs.HAPROXY, needs.KEEPALIVED, needs.JAVA),
        lane=ALONE,
    ).reading(*_RUNBOOKS),
    # Another part's new mount namespace would keep a failed disk mounted, so it could not recover.
    _chaos("power-failures", 2, needs=_DISKS, lane=ALONE),
    _chaos("damaged-files", 2, needs=_DISKS),
    _interop(
        "java",
        7,
        f"interop CLIENTS=java55 SCENARIOS='{_FEATURES}'",
        "interop CLIENTS='java java551 java49' SCENARIOS='steady failover transactions-failover'",
        lane=ALONE,  # A starved Java client can miss a reset, and then pauses for 30 s.
    ),
    _interop("others", 6, f"interop CLIENTS='go node python' SCENARIOS='{_FEATURES}'"),
    _interop(
        "tools",
        10,
        "interop SCENARIOS='oldest mqadmin mqadmin-users decisions proxy fixture write-only-names'",
    ),
    _interop(
        "grpc",
        8,
        "interop SCENARIOS='grpc-brokers-killed grpc-proxy-killed grpc-oldest'",
        "interop SCENARIOS='grpc-differential grpc-lite-differential'",
    ),
    _interop(
        "secure",
        5,
        "interop SECURE=1 CLIENTS='java55 go213 node python' SCENARIOS='steady failover refused'",
        "interop SECURE=1 SCENARIOS=grpc-brokers CHECKS='simple push refused lite-refused'",
    ),
    Part(
        "interop-stable-address",
        2.5,
        SHARED,
        "test-stable-clients",
        (needs.HAPROXY, *_CLIENTS),
    ).reading("tests/e2e/check_*"),
    Part(
        "interop-quotas",
        1,
        SHARED,
        "test-quotas",
        (needs.JAVA,),
    ).reading("tests/interop/quotas/*"),
    Part(
        "migration",
        9,
        SHARED,
        f"test-migration PYTEST_OPTIONS=\"-k '{_MIGRATIONS}'\"",
        (needs.JAVA,),
        inapplicable=_ABSENT_FROM_APACHE,
    ).reading(Area.MIGRATION, "tests/migration/apache/*", "docs/guide/migration/offline.md"),
    Part(
        "archive",
        7,
        SHARED,
        "test-archive",
        (needs.JAVA, needs.SEAWEEDFS),
    ).reading("tests/archive/check_*"),
    Part(
        "integrations",
        3,
        SHARED,
        "test-integrations",
        (needs.JAVA, needs.FRAMEWORKS),
    ).reading(Area.INTEGRATIONS, "docs/guide/applications/dev.md"),
    Part(
        "django",
        5,
        SHARED,
        "test-django",
        (needs.DJANGO, needs.POSTGRESQL),
    ).reading(Area.INTEGRATIONS, _DJANGO_GUIDE),
    Part(
        "celery",
        30,
        SHARED,
        "test-celery",
        (*_NETWORKS, needs.REDIS),
        inapplicable=CELERY_SKIPS,
    ).reading("dledger_py/integrations/__init__.py", "*/integrations/kombu/*", "*/upstream/*"),
    Part(
        "dependencies",
        20,
        SHARED,
        "test-dependencies",
        (needs.GCC, needs.NEWEST_PYTHON),
    ).reading(*_TESTED, "docs/guide/applications/testing.md"),
    Part(
        "console",
        2,
        SHARED,
        "test-console",
        (needs.CHROMIUM, needs.SELENIUM),
    ).reading(Area.CONSOLE),
    Part("monitoring", 5, SHARED, "monitoring", (needs.ROOT, needs.PROMETHEUS)),
    Part(
        "helm-chart",
        10,
        SHARED,
        "test-kubernetes",
        (*_NETWORKS, needs.KUBERNETES),
    ).reading(
        Area.CONSOLE,
        "tests/kubernetes/*",
        "docs/guide/operations/kubernetes.md",
        "docs/reference/deployment.md",
    ),
    Part(
        "container",
        2,
        SHARED,
        "test-container BASE=localhost/debian-base",
        (*_NETWORKS, needs.BUILDAH, needs.BASE_IMAGE),
    ).reading(Area.CONSOLE, "tests/dev/check_*"),
    Part("sanitizers", 2, SHARED, "sanitize", (needs.GCC,)).reading("tests/native/*"),
    Part(
        "fuzz",
        2,
        SHARED,
        "fuzz FUZZ_SECONDS=5",
        (needs.CLANG, needs.ATHERIS),
    ).reading(Area.MIGRATION, _SCHEDULER),
    Part(
        "wheel",
        2,
        SHARED,
        "test-wheel",
        (needs.GCC, needs.NEWEST_PYTHON),
    ).reading("tests/native/*", "tests/worker/test_annotations.py"),
    Part(
        "manual",
        3,
        ALONE,
        (
            "check",
            f"pytest PYTEST_OPTIONS=--exhaustive TESTS='{_MANUAL_TESTS}'",
            "pytest-pure PYTEST_OPTIONS=--exhaustive",
            "docs",
        ),
        (needs.GCC, needs.HISTORY, needs.SPHINX),
        inputs=tuple(Area),
    ),
)
