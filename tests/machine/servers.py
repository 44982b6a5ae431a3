"""Helpers that run several name servers under one host name and poll for conditions."""

from contextlib import asynccontextmanager

import trio

from dledger_py.namesrv.app import NameServer
from dledger_py.namesrv.config import NamesrvConfig

PATIENCE_S = 60


@asynccontextmanager
async def name_servers(folder, port, *ips, **settings):
    """Run one name server at each address, all on the same port."""
    async with trio.open_nursery() as nursery:
        servers = [
            NameServer(NamesrvConfig(listen=f"{ip}:{port}", data_dir=folder / ip, **settings))
            for ip in ips
        ]
        for server in servers:
            await nursery.start(server.run)
        yield servers
        nursery.cancel_scope.cancel()


def knows_a_broker(server: NameServer) -> bool:
    return bool(server.table.member_count)
