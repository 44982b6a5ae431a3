"""The process in which libFuzzer calls one target. It is started by `python -m tests.fuzz`."""

import gc
import os
import sys
from importlib import import_module
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import FunctionType

import structlog

TARGETS = (
    "http2",
    "remoting",
    "proxy_header",
    "sends",
    "forwards",
    "peers",
    "conversions",
    "sql",
    "apache_log",
    "archiving",
)

ROOT = Path(__file__).resolve().parents[2]
BUILD = ROOT / "build" / "fuzz"
EXTENSION = BUILD / "_hot_path.abi3.so"


def main(name: str, *libfuzzer_options: str) -> None:
    atheris = import_module("atheris")
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    if "asan_with_fuzzer" in os.environ.get("LD_PRELOAD", ""):
        load_instrumented_extension()
    target = import_module(f"tests.fuzz.{name}")
    for seed in target.seeds()[:1]:
        # Warm up, so that imports and first-use setup do not count towards the timeout.
        target.check(seed)
    for function in functions_of(target.GUIDED_BY):
        atheris.instrument_func(function)
    atheris.Setup([name, *libfuzzer_options], target.check)
    atheris.Fuzz()


def load_instrumented_extension() -> None:
    """Load the instrumented extension before anything can import the installed version."""
    spec = spec_from_file_location("dledger_py.native._hot_path", EXTENSION)
    sys.modules[spec.name] = module_from_spec(spec)


def functions_of(modules: tuple[str, ...]) -> list[FunctionType]:
    """Return the functions in these modules and packages, including methods and closures."""
    return [
        function
        for function in gc.get_objects()
        if isinstance(function, FunctionType) and str(function.__module__).startswith(modules)
    ]


if __name__ == "__main__":
    main(*sys.argv[1:])
