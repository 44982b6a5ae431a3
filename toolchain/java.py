"""The command that starts Java programs whose speed is not measured."""

from typing import Final

JAVA: Final = ("java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")
"""These options save CPU time, which is scarce when several programs start on two cores."""
