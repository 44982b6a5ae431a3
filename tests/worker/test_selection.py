"""Tests that a worker can run only some of its handlers."""

import pytest

from dledger_py.worker import Worker
from tests.worker.programs import Program, open_programs

MORE_HANDLERS = """
@app.handler("Orders", group="mail", timeout_s=60)
def mail(order: str): ...
"""


@pytest.fixture
def app():
    app = Worker()

    @app.handler("Orders", group="billing", tags="paid")
    async def bill(order: str): ...

    @app.handler("Orders", group="billing", tags="returned")
    async def refund(order: str): ...

    @app.handler("Orders", group="mail")
    @app.handler("Invoices", group="invoice-mail")
    async def mail(order: str): ...

    @app.handler("Orders", group="lists")
    async def mailing_list(order: str): ...

    for name in ("report", "clean"):
        app.periodic(name, every="1h")(lambda: None)
    return app


def test_only_the_selected_handlers_and_their_timers_run(app, rocketmq, rocketmq_worker):
    rocketmq.create_topic("periodic-clean")
    with rocketmq_worker(app, handlers=["mail", "periodic-report"]) as worker:
        rocketmq.clock.advance(hours=1)
        handlers = worker.statistics().handlers
        owner = worker._target.running._handlers[-2].job_owner

    assert ["mail", "mail#2", "periodic-report", "periodic-report.timer"] == list(handlers)
    assert handlers["periodic-report"].succeeded in (1, 2)  # A real hour may have ended meanwhile.
    assert [] == rocketmq.messages("periodic-clean")
    assert ("billing", "invoice-mail", "lists", "mail") == owner.groups


@pytest.mark.parametrize(
    ("names", "error"),
    [
        (["mail", "bil"], "no handler 'bil'; the handlers are bill, refund, mail, mail#2, mailing"),
        ([], "no handler is selected"),
        ("bill", "split the consumer group 'billing', which could .* of refund;"),
        (["periodic-report.timer"], "split the consumer group 'periodic-report'"),
    ],
)
def test_an_unknown_name_or_a_part_of_a_group_is_refused(app, names, error):
    with pytest.raises(ValueError, match=error):
        app.running(handlers=names)


@pytest.mark.e2e
def test_the_command_runs_the_selected_handlers(rocketmq, tmp_path):
    with open_programs(rocketmq, tmp_path) as start:
        with (tmp_path / "shop.py").open("a") as shop:
            shop.write(MORE_HANDLERS)
        program = start("--handler", "bill")
        program.expect("handler bill is consuming")
        program.process.terminate()
        assert 0 == program.wait()
        assert "mail" not in program.output
        assert "supervisor" not in program.output  # Only the other handler has a time limit.

        program = Program(tmp_path, "shop:app", "-n", rocketmq.address, "--handler", "bil")
        assert 2 == program.wait()
        assert "there is no handler 'bil'; the handlers are bill, mail" in program.output
