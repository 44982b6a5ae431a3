"""A console in `enforcing` mode does not depend on the cluster to keep guests out."""

from dledger_py.console import app
from dledger_py.embedded import open_cluster
from tests.console.visitor import Visitor, open_console


async def test_an_enforcing_console_stays_closed_in_front_of_an_open_cluster(patient_console):
    async with (
        open_cluster() as cluster,
        open_console(cluster.address, requires_sign_in=True) as port,
    ):
        visitor = Visitor(port)
        refusal = await visitor.submit("/sign-in", user="root", secret="a guess")
        assert 403 == refusal.status
        assert "does not enforce access control" in refusal.text

        pages = app.PAGES.keys() - {"/sign-in", "/{unknown:path}"}
        responses = [await visitor.get(path) for path in pages]
        responses.append(await visitor.post("/topic/create", refusal.fields | {"name": "Orders"}))
        assert all(page.headers["Location"].startswith("/sign-in") for page in responses)
