"""Runs a console in this process, and provides an HTTP client that keeps its cookie."""

import html
import re
import socket
from contextlib import asynccontextmanager, closing
from http.client import HTTPConnection
from urllib.parse import urlencode

import trio
from attrs import define, frozen

from dledger_py.console import serve
from tests.polling import wait_until


@asynccontextmanager
async def open_console(name_servers, **options):
    """Run a console and yield its port."""

    async def run():
        await serve(listener, name_servers, **options)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run)
            yield listener.getsockname()[1]
            nursery.cancel_scope.cancel()


@frozen
class Page:
    status: int
    headers: object
    body: bytes

    @property
    def text(self):
        return " ".join(html.unescape(re.sub(r"<[^>]*>", " ", self.body.decode())).split())

    @property
    def fields(self):
        found = re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', self.body.decode())
        return {name: html.unescape(value) for name, value in found}


@define
class Visitor:
    port: int
    cookie: str = ""

    async def get(self, path, **headers):
        return await trio.to_thread.run_sync(self._request, "GET", path, None, headers)

    async def post(self, path, fields, **headers):
        """Post a form. If the change is a long one, wait for its outcome."""
        page = await self.start(path, fields, **headers)
        if (address := page.headers.get("Location", "")).startswith("/progress"):
            while (await self.get(address, **{"X-Refresh": "1"})).status == 200:
                pass  # The console holds each of these requests for a while.
            return await self.get(address)
        return page

    async def start(self, path, fields, **headers):
        body = urlencode(fields)
        return await trio.to_thread.run_sync(self._request, "POST", path, body, headers)

    async def submit(self, path, **fields):
        """Open a form, fill it in and submit it."""
        form = await self.get(path)
        return await self.post(path.partition("?")[0], form.fields | fields)

    async def wait_for(self, path, text):
        async def page_with_text():
            page = await self.get(path)
            assert text in page.text, page.text
            return page

        return await wait_until(page_with_text, repr(text), interval_s=0.1, retry_on=AssertionError)

    def _request(self, method, path, body, headers):
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=90)) as connection:
            connection.request(method, path, body, {"Cookie": self.cookie, **headers})
            response = connection.getresponse()
            self.cookie = response.headers.get("Set-Cookie", self.cookie).partition(";")[0]
            return Page(response.status, response.headers, response.read())


async def preview(visitor, path, **fields):
    page = await visitor.get(f"{path}?{urlencode({'step': 'preview'} | fields, doseq=True)}")
    assert b"<i>" not in page.body
    return page


async def confirm(visitor, path, page):
    """Press the button of a preview."""
    assert "What will happen" in page.text
    fields = re.findall(r'type="hidden" name="([^"]+)" value="([^"]*)"', page.body.decode())
    return await visitor.post(path, [(name, html.unescape(value)) for name, value in fields])


async def change(visitor, path, **fields):
    return await confirm(visitor, path, await preview(visitor, path, **fields))
