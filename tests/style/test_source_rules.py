"""The style rules that can be checked automatically.

A rule is a function that takes a parsed source file and yields its violations. The last tests pass
a bad example to each rule to prove that the rule works.
"""

import ast
import gc
import re
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

import pytest

from dledger_py.cli.commands import COMMANDS

ROOT = Path(__file__).resolve().parents[2]
PRODUCT = ("dledger_py", "broker", "namesrv")
PACKAGES = (*PRODUCT, "chaos", "bench", "release", "toolchain")

LOG_METHODS = {"debug", "info", "warning", "error", "critical", "exception"}
EVENT_NAME = re.compile(r"^[a-z][a-z0-9_]*(\.[a-z][a-z0-9_]*)+$")
TODO_WITHOUT_OWNER = re.compile(r"\b(TODO|FIXME|XXX|HACK)\b(?!\([a-z]+\): )")
VAGUE_NAME = re.compile(r"(^|_)(utils?|common|helpers?|managers?|misc|impl)(_|$)")
MACHINE_PATH = re.compile(r"(?<![\w.])/(home|root|Users|work)/\w")

# Docstrings do not count, so that this limit never discourages an explanation.
FUNCTION_LINES_MAX = 90
BROAD_EXCEPT_ALLOWED = {
    # These modules catch any exception, so that it ends only one connection, child or process.
    "broker/app.py",
    "broker/context.py",
    "broker/node.py",
    "broker/quotas/sends.py",
    "dledger_py/actors/chore_tasks.py",
    "dledger_py/actors/incarnation.py",
    "dledger_py/cli/main.py",
    "dledger_py/cli/processes/worker_loading.py",  # A user's settings and apps may raise anything.
    "dledger_py/client/shared.py",  # The waiting calls raise the exception.
    "dledger_py/client/transport/connection.py",
    "dledger_py/client/transport/gevent_portal.py",
    "dledger_py/client/transport/loop_thread.py",
    "dledger_py/client/transport/thread_calls.py",  # The waiting thread raises the exception.
    "dledger_py/worker/threads.py",  # The waiting task raises the exception.
    "dledger_py/worker/wrappers.py",  # It throws the exception into the call.
    "dledger_py/client/transactions.py",  # A user's `check` may raise anything.
    "dledger_py/console/app.py",
    "dledger_py/console/server.py",
    "dledger_py/console/web_server.py",
    "dledger_py/dev/control_port.py",
    "dledger_py/embedded/cluster_thread.py",
    "dledger_py/embedded/member.py",
    "dledger_py/grpc/server.py",
    "dledger_py/grpc/stream.py",
    "dledger_py/monitoring/http.py",
    "dledger_py/proxy/taskless.py",
    "dledger_py/remoting/connections.py",
    "dledger_py/remoting/local_socket.py",
    "dledger_py/remoting/router.py",
    "dledger_py/remoting/server.py",
    "dledger_py/runtime/reactor.py",  # The waiting task raises the exception.
    "dledger_py/runtime/supervisor.py",
    "dledger_py/ledger/assembly.py",
    "dledger_py/ledger/consensus/driver.py",
    "dledger_py/ledger/persistence/log_writer.py",
    "dledger_py/runtime/process.py",
    "dledger_py/integrations/django/connections.py",  # A user's cache may raise anything.
    "dledger_py/tasks/definitions.py",  # A user's value may raise anything.
    # The table knows no ORM, and therefore no class of errors. Its threads outlive any failure.
    "dledger_py/tasks/table/connections.py",
    "dledger_py/tasks/table/sender.py",
    "dledger_py/tasks/table/sweeper.py",
    "dledger_py/tasks/table/tables.py",
    "dledger_py/tasks/table/writer.py",
    "dledger_py/integrations/django/task_handlers.py",  # A user's value may raise anything.
    "dledger_py/worker/cancellation.py",  # A user's handler may raise anything.
    "dledger_py/worker/deliveries.py",  # A user's handler may raise anything.
    "dledger_py/worker/process/application.py",
    "dledger_py/worker/process/loading.py",
    "dledger_py/worker/process/metrics.py",  # A user's collector may raise anything.
    "dledger_py/worker/running.py",
    "dledger_py/runtime/settings.py",
}
QUEUE_ENDS = {"max_offset", "broker_offset", "next_offset", "pull_offset"}
OFFSET_SUBTRACTION_ALLOWED = {
    "dledger_py/client/consume/queue_reader.py",  # `FilterMonitor` recognises a gap by its length.
    "dledger_py/embedded/journal.py",  # Lite topics have no gaps.
    "dledger_py/migration/offline/verification.py",  # An imported log has had no loss.
    "dledger_py/archive/chunk_format.py",  # This is how a chunk detects gaps.
}
LIBRARY_INTERNALS_ALLOWED = {
    # See docs/decisions/library-internals.md, which also lists the uses that no rule can see.
    "dledger_py/integrations/kombu/celery_internals.py",
    "dledger_py/runtime/reactor.py",
}
STANDARD_LIBRARY_NAMES = {
    *("_asdict", "_fields", "_make", "_replace"),  # These belong to named tuples.
    *("_exit", "_getframe", "_ntuple_diskusage"),
}
DOCUMENTED_NAMES = {"_meta"}  # Django documents `Model._meta` as public.
PRIVATE_MODULE = re.compile(r"(?!dledger_py)\w+(\.\w+)*[.:]_[a-z]")
TEST_FILE = re.compile(r"(^|/)(test|check)_\w+\.py$")
POLLING_ALLOWED = {
    "tests/polling.py",
    "tests/interop/python/interop.py",  # This application runs in an environment of its own.
}


@cache
def sources(*folders: str) -> list[Path]:
    """Return the Python files, except those in hidden directories, which are built or installed."""
    found = (path for folder in folders for path in (ROOT / folder).rglob("*.py"))
    return sorted(path for path in found if "/." not in f"/{name_of(path)}")


@cache
def name_of(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


@cache
def tree_of(path: Path) -> ast.Module:
    return ast.parse(path.read_text())


@cache
def nodes_by_type(tree: ast.Module) -> dict[type, list[ast.AST]]:
    """Index the nodes, so that no rule has to visit all of them."""
    found, waiting = defaultdict(list), [tree]
    for node in waiting:
        if isinstance(node, list):
            waiting += node
        elif isinstance(node, ast.AST) and not isinstance(node, (ast.Name, ast.Constant)):
            found[type(node)].append(node)
            waiting += [getattr(node, name) for name in node._fields]
    return found


def nodes_of(tree: ast.Module, first: type, *others: type) -> list[ast.AST]:
    """Return the nodes of these types. Names and constants are not indexed."""
    return [node for kind in (first, *others) for node in nodes_by_type(tree)[kind]]


@pytest.fixture(scope="module", autouse=True)
def _without_garbage_collection() -> Iterator[None]:
    """Disable garbage collection, which would repeatedly scan a million syntax nodes.

    That would slow down later tests too.
    """
    gc.disable()
    yield
    tree_of.cache_clear()
    nodes_by_type.cache_clear()
    gc.enable()


def module_of(path: Path) -> str:
    """Return a file's import name. The servers' directories are linked into `dledger_py`."""
    name = name_of(path).removesuffix(".py").replace("/", ".")
    return f"dledger_py.{name}" if name.startswith(("broker.", "namesrv.")) else name


def every_module_has_a_docstring(tree: ast.Module, _name: str) -> Iterator[str]:
    if tree.body and not ast.get_docstring(tree):
        yield "1: no module docstring"


def events_are_literal_names(tree: ast.Module, _name: str) -> Iterator[str]:
    for call in nodes_of(tree, ast.Call):
        function = call.func
        if not (isinstance(function, ast.Attribute) and function.attr in LOG_METHODS):
            continue
        if not (isinstance(function.value, ast.Name) and function.value.id in {"log", "_log"}):
            continue
        first = call.args[0] if call.args else None
        if not (isinstance(first, ast.Constant) and EVENT_NAME.match(str(first.value))):
            yield f"{call.lineno}: a log event is a literal 'area.past_participle'"


def documentation_lines(node: ast.AST) -> int:
    """Count the lines of all docstrings in a module or function."""
    return sum(
        child.end_lineno - child.lineno + 1
        for child in ast.walk(node)
        if isinstance(child, ast.Expr) and isinstance(child.value, ast.Constant)
    )


def functions_fit_on_a_screen(tree: ast.Module, _name: str) -> Iterator[str]:
    for node in nodes_of(tree, ast.FunctionDef, ast.AsyncFunctionDef):
        lines = (node.end_lineno or node.lineno) - node.lineno + 1
        if lines > FUNCTION_LINES_MAX and lines - documentation_lines(node) > FUNCTION_LINES_MAX:
            yield f"{node.lineno}: {node.name} has {lines} lines, {FUNCTION_LINES_MAX} allowed"


def broad_excepts_stand_at_edges(tree: ast.Module, name: str) -> Iterator[str]:
    if name in BROAD_EXCEPT_ALLOWED or name.startswith(("chaos/", "bench/")):
        return
    for node in nodes_of(tree, ast.ExceptHandler):
        if _reraises(node):
            continue
        kinds = node.type.elts if isinstance(node.type, ast.Tuple) else [node.type]
        if any(
            kind is None
            or (isinstance(kind, ast.Name) and kind.id in {"Exception", "BaseException"})
            for kind in kinds
        ):
            yield f"{node.lineno}: a broad except outside a supervisor or an edge"


def _reraises(handler: ast.ExceptHandler) -> bool:
    last = handler.body[-1]
    return isinstance(last, ast.Raise) and last.exc is None


def the_broker_proposes_through_its_proposer(tree: ast.Module, name: str) -> Iterator[str]:
    if not name.startswith("broker/") or name == "broker/proposing/proposer.py":
        return
    for node in nodes_of(tree, ast.Attribute):
        is_proposal = node.attr in {"propose", "commit"}
        if is_proposal and ast.unparse(node.value).endswith("ledger"):
            yield f"{node.lineno}: use BrokerContext.proposer instead of the ledger"


def offsets_are_not_subtracted(tree: ast.Module, name: str) -> Iterator[str]:
    """Find subtractions from the end of a queue outside the broker, also through a variable.

    See docs/decisions/gaps-after-a-loss.md.
    """
    if not name.startswith("dledger_py/") or name in OFFSET_SUBTRACTION_ALLOWED:
        return
    variables = {
        target.id
        for node in nodes_of(tree, ast.Assign)
        if _is_queue_end(node.value, set())
        for target in node.targets
        if isinstance(target, ast.Name)
    }
    for node in nodes_of(tree, ast.BinOp):
        match node:
            case ast.BinOp(op=ast.Sub(), left=left) if _is_queue_end(left, variables):
                yield f"{node.lineno}: offsets have gaps, so use Gaps.count or Gaps.previous"


def _is_queue_end(node: ast.expr, variables: set[str]) -> bool:
    match node:
        case ast.Await(value=inner) | ast.Call(func=inner):
            return _is_queue_end(inner, variables)
        case ast.Attribute(attr=name) | ast.Name(id=name):
            return name in QUEUE_ENDS or (isinstance(node, ast.Name) and name in variables)
    return False


def library_internals_stay_in_their_modules(tree: ast.Module, name: str) -> Iterator[str]:
    """Find private names that the product does not define, and patches of imported classes."""
    if not name.startswith(PRODUCT) or name in LIBRARY_INTERNALS_ALLOWED or "_pb2" in name:
        return
    foreign = set()
    for node in nodes_of(tree, ast.Import, ast.ImportFrom):
        package = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
        for alias in node.names:
            if PRIVATE_MODULE.match(package + alias.name):
                yield f"{node.lineno}: {package}{alias.name} is private to another library"
            if package and not package.startswith("dledger_py") and alias.name[0].isupper():
                foreign.add(alias.asname or alias.name)
    known = _own_private_names() | STANDARD_LIBRARY_NAMES | DOCUMENTED_NAMES
    for node in nodes_of(tree, ast.Attribute):
        if node.attr.startswith("_") and not node.attr.endswith("_") and node.attr not in known:
            yield f"{node.lineno}: {node.attr} is private to another library"
        elif isinstance(node.ctx, ast.Store) and getattr(node.value, "id", None) in foreign:
            yield f"{node.lineno}: this patches another library's class {node.value.id}"


@cache
def _own_private_names() -> frozenset[str]:
    """Return the names of the product's functions, classes, fields and instance attributes."""
    names = set()
    for path in sources(*PRODUCT):
        tree = tree_of(path)
        definitions = nodes_of(tree, ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
        names.update(node.name for node in definitions)
        for node in nodes_of(tree, ast.Assign, ast.AnnAssign):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            names.update(target.id for target in targets if isinstance(target, ast.Name))
        names.update(
            node.attr
            for node in nodes_of(tree, ast.Attribute)
            if isinstance(node.ctx, ast.Store) and getattr(node.value, "id", None) == "self"
        )
    return frozenset(name for name in names if name.startswith("_"))


RULES: tuple[Callable[[ast.Module, str], Iterator[str]], ...] = (
    every_module_has_a_docstring,
    events_are_literal_names,
    functions_fit_on_a_screen,
    broad_excepts_stand_at_edges,
    the_broker_proposes_through_its_proposer,
    offsets_are_not_subtracted,
    library_internals_stay_in_their_modules,
)


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.__name__)
def test_source_rules(rule: Callable[[ast.Module, str], Iterator[str]]) -> None:
    complaints = [
        f"{name_of(path)}:{complaint}"
        for path in sources(*PACKAGES)
        for complaint in rule(tree_of(path), name_of(path))
    ]

    assert [] == complaints


def test_modules_are_named_for_their_subject() -> None:
    vague = [name_of(path) for path in sources(*PACKAGES) if VAGUE_NAME.search(path.stem)]

    assert [] == vague


def test_todos_have_an_owner_and_no_path_is_machine_specific() -> None:
    folders = (*PACKAGES, "tests", "examples", "docs")
    texts = [
        path
        for folder in folders
        for path in (ROOT / folder).rglob("*")
        if path.suffix in {".py", ".md", ".toml", ".txt", ".go", ".java", ".js"}
        and ".build" not in path.parts
        and path != Path(__file__)
    ]
    found = [
        f"{name_of(path)}:{number}: {line.strip()}"
        for path in texts
        for number, line in enumerate(path.read_text(errors="replace").splitlines(), 1)
        if TODO_WITHOUT_OWNER.search(line) or MACHINE_PATH.search(line)
    ]

    assert [] == found


def test_every_module_is_used() -> None:
    """A module that is never imported is dead code, unless it is a program's entry point."""
    imported = {"dledger_py.testing.plugin"}  # pytest imports this.
    imported |= {"bench.worker.worker_app", "chaos.workloads.worker_app"}  # `dledger worker` does.
    imported.add("dledger_py.integrations.kombu.transport")  # Kombu imports this.
    table = "dledger_py.integrations.django.table"  # Django imports these modules by their names.
    migrations = ("migrations.0001_initial", "migrations.0002_topics_and_claims")
    imported |= {f"{table}.{name}" for name in ("admin", "apps", "runner", *migrations)}
    for name in ("django", "sqlalchemy", "procrastinate", "procrastinate_django"):
        imported.add(f"bench.tasks.{name}_app")  # The benchmark's programs import these by name.
    imported.add("bench.tasks.django_settings")
    imported.add("bench.tracer.sitecustomize")  # The interpreter imports this.
    for entry in COMMANDS.values():  # `dledger` imports these on first use.
        imported |= {f"dledger_py.cli.{name}" for name in (entry.module, *entry.subcommand_modules)}
    for path in sources(*PACKAGES, "tests", "examples"):
        for node in nodes_of(tree_of(path), ast.Import, ast.ImportFrom):
            if isinstance(node, ast.Import):
                imported.update(alias.name for alias in node.names)
            elif node.module:
                imported.add(node.module)
                imported.update(f"{node.module}.{alias.name}" for alias in node.names)
    modules = {
        module_of(path): path
        for path in sources(*PACKAGES)
        if path.stem not in {"__init__", "__main__"}
        and 'if __name__ == "__main__":' not in path.read_text()
    }

    assert [] == sorted(set(modules) - imported)


def no_test_file_is_imported(tree: ast.Module, name: str) -> Iterator[str]:
    for node in nodes_of(tree, ast.Import, ast.ImportFrom):
        package = getattr(node, "module", None) or ""
        for module in {package, *(f"{package}.{alias.name}".lstrip(".") for alias in node.names)}:
            file = module.replace(".", "/") + ".py"
            if TEST_FILE.search(file) and any(
                (folder / file).exists() and (folder / file).is_relative_to(ROOT / "tests")
                for folder in (ROOT, (ROOT / name).parent)
            ):
                yield f"{node.lineno}: move what is shared from {module} to a support module"


def maven_has_one_caller(tree: ast.Module, name: str) -> Iterator[str]:
    """Find command lines that start with Maven's name. Other lists may name it as a requirement."""
    for node in nodes_of(tree, ast.List, ast.Tuple):
        if len(node.elts) < 2:
            continue
        program, argument = (getattr(word, "value", None) for word in node.elts[:2])
        if program == "mvn" and argument != "java" and name != "toolchain/maven.py":
            yield f"{node.lineno}: use toolchain.maven"


def polling_has_one_helper(tree: ast.Module, name: str) -> Iterator[str]:
    """Find functions that are given a condition, and call it in a loop of their own."""
    for node in nodes_of(tree, ast.FunctionDef, ast.AsyncFunctionDef):
        if name in POLLING_ALLOWED or not name.startswith("tests/"):
            return
        given = {argument.arg for argument in node.args.args}
        if given & {"condition", "predicate"} and any(
            isinstance(child, ast.While) for child in ast.walk(node)
        ):
            yield f"{node.lineno}: use wait_until or block_until from tests.polling"


@pytest.mark.parametrize(
    "rule", [no_test_file_is_imported, maven_has_one_caller, polling_has_one_helper]
)
def test_shared_test_code_has_one_home(rule: Callable[[ast.Module, str], Iterator[str]]) -> None:
    complaints = [
        f"{name_of(path)}:{complaint}"
        for path in sources("tests", "chaos", "bench", "toolchain")
        for complaint in rule(tree_of(path), name_of(path))
    ]

    assert [] == complaints


@pytest.mark.parametrize(
    ("rule", "source"),
    [
        (no_test_file_is_imported, "from tests.raft.test_paper import N1"),
        (no_test_file_is_imported, "from tests.raft import test_paper"),
        (no_test_file_is_imported, "import tests.archive.check_cluster"),
        (maven_has_one_caller, "call(['mvn', '-q', 'package'])"),
        (polling_has_one_helper, "def until(condition):\n    while not condition(): pass"),
    ],
)
def test_each_rule_for_tests_catches_its_example(
    rule: Callable[[ast.Module, str], Iterator[str]], source: str
) -> None:
    assert 1 == len(list(rule(ast.parse(source), "tests/example.py")))


def test_tests_wait_for_conditions_and_do_not_sleep() -> None:
    sleeping = [
        f"{name_of(path)}:{node.lineno}"
        for path in sources("tests")
        if name_of(path) not in POLLING_ALLOWED
        for node in nodes_of(tree_of(path), ast.Call)
        if isinstance(node.func, ast.Attribute)
        and isinstance(node.func.value, ast.Name)
        and (node.func.value.id, node.func.attr) == ("time", "sleep")
    ]

    assert [] == sleeping


@pytest.mark.parametrize(
    ("rule", "source"),
    [
        (every_module_has_a_docstring, "x = 1\n"),
        (events_are_literal_names, '"""."""\nlog.info("Something happened")\n'),
        (events_are_literal_names, '"""."""\nlog.info(f"raft.{what}")\n'),
        (functions_fit_on_a_screen, '"""."""\ndef f():\n' + "    x = 1\n" * 90),
        (broad_excepts_stand_at_edges, '"""."""\ntry:\n    x = 1\nexcept Exception:\n    pass\n'),
        (broad_excepts_stand_at_edges, '"""."""\ntry:\n    x = 1\nexcept:\n    pass\n'),
        (the_broker_proposes_through_its_proposer, "self.broker.ledger.propose(payload, done)"),
        (library_internals_stay_in_their_modules, "worker._conninfo.transport"),
        (library_internals_stay_in_their_modules, "from celery._state import current_app"),
        (library_internals_stay_in_their_modules, "from kombu import Producer\nProducer.x = 1"),
    ],
)
def test_each_rule_catches_its_example(
    rule: Callable[[ast.Module, str], Iterator[str]], source: str
) -> None:
    assert 1 == len(list(rule(ast.parse(source), "broker/example.py")))


@pytest.mark.parametrize(
    "source", ["lag = queue.max_offset - committed", "end = client.max_offset(t, 0)\nend - 10"]
)
def test_a_subtraction_of_offsets_is_caught(source: str) -> None:
    assert 1 == len(list(offsets_are_not_subtracted(ast.parse(source), "dledger_py/example.py")))


def test_the_patterns_catch_their_examples() -> None:
    assert TODO_WITHOUT_OWNER.search("# TO" + "DO: later")
    assert not TODO_WITHOUT_OWNER.search("# TO" + "DO(ada): drop when trio 1.0 is out")
    assert VAGUE_NAME.search("string_utils")
    assert MACHINE_PATH.search("see /ho" + "me/ada/notes")
