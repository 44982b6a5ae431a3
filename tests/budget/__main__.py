"""`make costs`: measures the given test files or directories, or else the outdated files."""

import os
import subprocess
import sys

from tests.budget.record import ALWAYS_FIRST, BUDGETS_CPU_S, ROOT, Record, functions_in, unmatched


def main(paths: list[str]) -> int | str:
    if missing := [path for path in paths if not (ROOT / path).exists()]:
        return f"{missing[0]} is not a file or a directory. Only whole files can be measured."
    record = Record({file: entry for file, entry in Record.read().items() if functions_in(file)})
    record.write()
    status = 0
    if paths := paths or record.outdated():
        options = ["-p", "tests.budget.meter", "--quiet", "--sample-seed=1"]
        if len(paths) > 1 or (ROOT / paths[0]).is_dir():
            options += ["--dist=each", f"--numprocesses={(os.cpu_count() or 1) + 2}"]
        status = subprocess.call([sys.executable, "-m", "pytest", *options, *paths], cwd=ROOT)
    for tier, budget_s in BUDGETS_CPU_S.items():
        print(
            f"The {tier} tier uses {Record.read().cpu_s(tier):.0f} of its {budget_s} CPU seconds."
        )
    for name in unmatched(ALWAYS_FIRST):
        print(f"No test matches {name}. Update ALWAYS_FIRST in tests/budget/record.py.")
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
