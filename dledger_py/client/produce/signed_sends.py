"""Signs send requests that are rendered from a template.

The signature is the same as in `remoting.wire.signatures`, but the fields are sorted and joined
once per queue instead of once per message.
"""

import hmac
from binascii import b2a_base64

import msgspec

from dledger_py.client.credentials import Credentials
from dledger_py.remoting.wire.frame import request_renderer
from dledger_py.remoting.wire.signatures import ACCESS_KEY, SIGNATURE

_decode_json_string = msgspec.json.Decoder(str).decode


class SendSigner:
    """Renders signed send requests from a template.

    The template contains the header fields as JSON, with `%d` for the born timestamp (g) and `%b`
    for the properties (i).
    """

    def __init__(self, credentials: Credentials, code: int, flag: int, template: bytes) -> None:
        fields = msgspec.json.decode(template % (0, b'""'), type=dict[str, str])
        fields[ACCESS_KEY] = credentials.access_key
        values = {name: value.replace("%", "%%") for name, value in fields.items()}
        values |= {"g": "%d", "i": "%s"}
        self._values = "".join(values[name] for name in sorted(values))
        self._keyed_hmac = hmac.new(credentials.secret_key.encode(), digestmod="sha1")
        auth_fields = msgspec.json.encode({ACCESS_KEY: values[ACCESS_KEY], SIGNATURE: "%b"})
        self._render = request_renderer(code, flag, template[:-1] + b"," + auth_fields[1:])

    def head(self, body: bytes, born_ms: int, properties: bytes, opaque: int) -> bytes:
        """Return the encoded frame without its body. *properties* is a JSON string."""
        mac = self._keyed_hmac.copy()
        mac.update((self._values % (born_ms, _decode_json_string(properties))).encode())
        mac.update(body)
        signature = b2a_base64(mac.digest(), newline=False)
        return self._render(len(body), born_ms, properties, signature, opaque)
