"""Who has signed in, and the tokens against forged forms. All of it is in memory only."""

import hmac
import secrets
import ssl
from typing import Final

import trio

from dledger_py.client.credentials import Credentials
from dledger_py.console.viewer import ANONYMOUS, Viewer

SESSIONS_MAX: Final = 64  # each has a connection to every server
USER_SESSIONS_MAX: Final = 8  # so that one user does not push the others out
IDLE_S_MAX: Final = 3600
AGE_S_MAX: Final = 12 * 3600
NOTICES_MAX: Final = 256


def new_cookie() -> str:
    return secrets.token_urlsafe(32)


class LoginSessions:
    """Viewers by the cookie of their browser. All other browsers share the anonymous one."""

    def __init__(self, nursery: trio.Nursery, name_servers: str, tls: ssl.SSLContext | None):
        self._nursery, self._name_servers, self._tls = nursery, name_servers, tls
        self._key = secrets.token_bytes()
        self._signed_in: dict[str, tuple[Viewer, float]] = {}
        self._notices: dict[str, str] = {}
        self.anonymous = self.new_viewer(ANONYMOUS)

    def new_viewer(self, credentials: Credentials) -> Viewer:
        return Viewer(self._nursery, self._name_servers, self._tls, credentials)

    def viewer_of(self, cookie: str) -> Viewer:
        now_s = trio.current_time()
        for each, (viewer, since_s) in list(self._signed_in.items()):
            if now_s - viewer.seen_s > IDLE_S_MAX or now_s - since_s > AGE_S_MAX:
                self.end(each)
        viewer = self._signed_in[cookie][0] if cookie in self._signed_in else self.anonymous
        viewer.seen_s = now_s
        return viewer

    def begin(self, viewer: Viewer) -> str:
        """Returns the cookie of the new session. At a limit, the oldest session ends."""
        own = [each for each, (other, _) in self._signed_in.items() if other.user == viewer.user]
        if len(own) >= USER_SESSIONS_MAX:
            self.end(own[0])
        elif len(self._signed_in) >= SESSIONS_MAX:
            self.end(next(iter(self._signed_in)))
        cookie, viewer.seen_s = new_cookie(), trio.current_time()
        self._signed_in[cookie] = viewer, viewer.seen_s
        return cookie

    def end(self, cookie: str) -> None:
        self._notices.pop(cookie, None)
        if cookie in self._signed_in:
            self._signed_in.pop(cookie)[0].close()

    def token_of(self, cookie: str) -> str:
        """What the forms of this browser have to carry."""
        return hmac.new(self._key, cookie.encode(), "sha256").hexdigest()

    def leave_notice(self, cookie: str, text: str) -> None:
        """Keep a sentence for the next page of this browser."""
        self._notices[cookie] = text
        if len(self._notices) > NOTICES_MAX:
            del self._notices[next(iter(self._notices))]

    def take_notice(self, cookie: str) -> str:
        return self._notices.pop(cookie, "")
