"""What follows from the number of consumers that have died with a message (see `suspects`)."""

from dledger_py.broker.state.feature_level import COHORTS, FeatureLevel
from dledger_py.remoting.commands.pop import ALONE_DEATHS, SUSPECT_DEATHS


def alone_deaths(level: FeatureLevel) -> int:
    """Return after how many deaths a suspect is delivered alone, so that further deaths count."""
    return ALONE_DEATHS if level.has(COHORTS) else SUSPECT_DEATHS
