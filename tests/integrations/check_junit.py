"""`make suite NAME=integrations`: runs the JUnit example through remapped ports."""

import re
import shutil
from pathlib import Path
from xml.etree import ElementTree

from tests.dev.forwarder import forwarded
from tests.dev.running import dev
from toolchain import maven

ROOT = Path(__file__).resolve().parents[2]


def image_arguments():
    """Return the options that the manual's Testcontainers example passes to `dledger dev`."""
    manual = (ROOT / "docs/guide/applications/dev.md").read_text()
    (options,) = re.findall(r'withCommand\("dev (.*)"\)', manual)
    return options.split()


def test_the_junit_example_passes_through_remapped_ports(tmp_path):
    assert shutil.which(maven.PROGRAM), "this check needs Maven and a JDK (apt install maven)"
    project = tmp_path / "junit"
    shutil.copytree(ROOT / "examples" / "junit", project, ignore=shutil.ignore_patterns("target"))
    # The test must not open the broker to the network, so it replaces the wildcard address.
    options = [option.replace("0.0.0.0", "127.0.0.1") for option in image_arguments()]
    assert "--control-host" in options
    with (
        dev(*options, "--port", "0") as addresses,
        forwarded(addresses["control"]) as control,
        forwarded(addresses["grpc"]) as grpc,
    ):
        maven.run(project, "test", {"dledger.control": control, "dledger.grpc": grpc})

    reports = (project / "target" / "surefire-reports").glob("TEST-*.xml")
    cases = [case for report in reports for case in ElementTree.parse(report).iter("testcase")]
    for case in cases:
        print(f"{case.get('name')}: {case.get('time')} s")
    assert 5 == len([case for case in cases if case.find("skipped") is None])
    # The inner ports are reachable here, so check that the client was never directed to them.
    log = "".join(path.read_text() for path in (project / "target" / "logs").rglob("*.log"))
    assert f"brokerAddrs={{0={control}}}" in log
    assert f"={addresses['brokers'][0]}" not in log
    assert addresses["control"] not in log
    assert addresses["grpc"] not in log
