"""`python -m tests.awkward SITUATIONS dev …` runs `dledger dev` in these situations."""

import sys

import pytest

from dledger_py.cli.main import main
from tests.awkward import embedded
from tests.awkward.situations import SWITCH, parse_situations

SWITCH.situations = parse_situations(sys.argv.pop(1))
embedded.install(pytest.MonkeyPatch())
main()
