"""The text form of job ids."""

import pytest

from dledger_py.remoting.commands.job_ids import JobId, JobPlace


@pytest.mark.parametrize("broker", ["broker-a", "a:b:d0.1"])
@pytest.mark.parametrize("place", JobPlace)
def test_an_id_survives_its_text_form(broker, place):
    wait = {"topic": "ns%a|b", "due_ms": 1_800_000_000_000, "digest": 0xFFFFFFFF}
    fields = {} if place is JobPlace.DEAD else wait
    job_id = JobId(broker=broker, place=place, queue_id=7712, offset=40, **fields)
    assert JobId.parse(str(job_id)) == job_id


@pytest.mark.parametrize(
    "text",
    ["", "17", ":d0.1", "a:d0.-1", "a:d0.1\n", "a:t:x0.1.a.b", "a::t0.1.a.b", "a" * 700 + ":d0.1"],
    ids=lambda text: repr(text[:12]),
)
def test_other_text_is_refused(text):
    with pytest.raises(ValueError, match="invalid job id"):
        JobId.parse(text)
