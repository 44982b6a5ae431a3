"""Login sessions and CSRF tokens. Both are kept only in memory."""

import hmac
import secrets
import ssl
from typing import Final

import trio

from dledger_py.client.credentials import Credentials
from dledger_py.console.viewer import ANONYMOUS, Viewer

SESSIONS_MAX: Final = 64  # Each session has a connection to every server.
USER_SESSIONS_MAX: Final = 8  # This prevents one user from evicting the sessions of others.
IDLE_S_MAX: Final = 3600
AGE_S_MAX: Final = 12 * 3600
NOTICES_MAX: Final = 256


def new_cookie() -> str:
    return secrets.token_urlsafe(32)


class LoginSessions:
    """Maps browser cookies to viewers. Browsers without a session share the anonymous viewer."""

    def __init__(
        self,
        nursery: trio.Nursery,
        name_servers: str,
        tls: ssl.SSLContext | None,
        *,
        are_required: bool = False,
    ):
        self.are_required = are_required
        """Whether a browser without a session may only sign in."""
        self._nursery, self._name_servers, self._tls = nursery, name_servers, tls
        self._key = secrets.token_bytes()
        self._signed_in: dict[str, tuple[Viewer, float]] = {}
        self._notices: dict[str, str] = {}
        self.anonymous = self.new_viewer(ANONYMOUS)

    def new_viewer(self, credentials: Credentials) -> Viewer:
        return Viewer(self._nursery, self._name_servers, self._tls, credentials)

    def viewer_of(self, cookie: str) -> Viewer:
        now_s = trio.current_time()
        for session_cookie, (viewer, since_s) in list(self._signed_in.items()):
            if now_s - viewer.last_request_s > IDLE_S_MAX or now_s - since_s > AGE_S_MAX:
                self.end(session_cookie)
        viewer = self._signed_in[cookie][0] if cookie in self._signed_in else self.anonymous
        viewer.last_request_s = now_s
        return viewer

    def begin(self, viewer: Viewer) -> str:
        """Start a session and return its cookie. If a limit is reached, end the oldest session."""
        user_cookies = [
            key for key, (other, _) in self._signed_in.items() if other.user == viewer.user
        ]
        if len(user_cookies) >= USER_SESSIONS_MAX:
            self.end(user_cookies[0])
        elif len(self._signed_in) >= SESSIONS_MAX:
            self.end(next(iter(self._signed_in)))
        cookie, viewer.last_request_s = new_cookie(), trio.current_time()
        self._signed_in[cookie] = viewer, viewer.last_request_s
        return cookie

    def end(self, cookie: str) -> None:
        self._notices.pop(cookie, None)
        if cookie in self._signed_in:
            self._signed_in.pop(cookie)[0].close()

    def new_token(self, cookie: str) -> str:
        """Return the token for the forms of one page in this browser."""
        return self._token(cookie, secrets.token_hex(8))

    def is_valid_token(self, cookie: str, token: str) -> bool:
        expected = self._token(cookie, token.partition(".")[0])
        return hmac.compare_digest(token.encode(), expected.encode())

    def _token(self, cookie: str, page_id: str) -> str:
        signature = hmac.new(self._key, f"{page_id}.{cookie}".encode(), "sha256")
        return f"{page_id}.{signature.hexdigest()}"

    def set_notice(self, cookie: str, text: str) -> None:
        """Store a message to show on this browser's next page."""
        self._notices[cookie] = text
        if len(self._notices) > NOTICES_MAX:
            del self._notices[next(iter(self._notices))]

    def pop_notice(self, cookie: str) -> str:
        return self._notices.pop(cookie, "")
