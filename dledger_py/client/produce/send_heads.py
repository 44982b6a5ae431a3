"""Encodes the part of a send request that precedes its body.

Requests are rendered from a per-queue template, because building and encoding a header object for
every message costs three times as much.
"""

from collections import defaultdict
from collections.abc import Callable

import msgspec
from attrs import define, field

from dledger_py.client.credentials import Credentials
from dledger_py.client.produce.encoded_send import EncodedSend
from dledger_py.client.queues import Queue
from dledger_py.client.transport.route_tables import DEFAULT_TOPIC, DEFAULT_TOPIC_QUEUES
from dledger_py.client.transport.routes import RouteCache
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.frame import request_renderer
from dledger_py.remoting.wire.signatures import ACCESS_KEY, SIGNATURE, sign

_render = msgspec.json.encode
_decode_json_string = msgspec.json.Decoder(str).decode

# The compact header of request codes 310, 320 and 59190 (a = producer group, b = topic, and so on).
_FIELDS = (
    b'{"a":%b,"b":%b,"c":"%b","d":"%d","e":"%d","f":"%d","g":"%%d","h":"0","i":%%b,'
    b'"j":"0","k":"false","m":"%b","n":%b}'
)


@define(eq=False)
class SendHeads:
    """Renders the heads of one producer's requests, and caches a template for each queue."""

    _group: str
    _credentials: Credentials | None
    _routes: RouteCache
    _now_s: Callable[[], float]
    _renderers: defaultdict[tuple[int, ...], dict[Queue, Callable[..., bytes]]] = field(
        factory=lambda: defaultdict(dict), init=False
    )

    def render(self, encoded: EncodedSend, queue: Queue, opaque: int, flag: int = 0) -> bytes:
        """Return the encoded frame without its body."""
        has_creator = queue.topic in self._routes.creators
        renderers = self._renderers[encoded.code, flag, encoded.sys_flag, has_creator]
        render = renderers.get(queue)
        if render is None:
            render = renderers[queue] = self._new_renderer(encoded, queue, flag)
        body_or_size = len(encoded.body) if self._credentials is None else encoded.body
        return render(body_or_size, int(self._now_s() * 1000), encoded.properties, opaque)

    def _new_renderer(self, encoded: EncodedSend, queue: Queue, flag: int) -> Callable[..., bytes]:
        template = self._template(queue, encoded)
        if self._credentials is None:
            return request_renderer(encoded.code, flag, template)
        return _SendSigner(self._credentials, encoded.code, flag, template).head

    def _template(self, queue: Queue, encoded: EncodedSend) -> bytes:
        """Return the header template for a queue. It omits the born timestamp and properties."""
        names = [
            _render(name).replace(b"%", b"%%") for name in (self._group, queue.topic, queue.broker)
        ]
        batch = b"true" if encoded.code == RequestCode.SEND_BATCH_MESSAGE else b"false"
        template_topic = "" if queue.topic in self._routes.creators else DEFAULT_TOPIC
        template = (template_topic.encode(), DEFAULT_TOPIC_QUEUES)
        queue_and_flag = (queue.queue_id, encoded.sys_flag)
        return _FIELDS % (*names[:2], *template, *queue_and_flag, batch, names[2])


class _SendSigner:
    """Renders signed send requests from a template.

    The template contains the header fields as JSON, with `%d` for the born timestamp (g) and `%b`
    for the properties (i). The signature is the same as in `remoting.wire.signatures`, but the
    fields are sorted and joined once per queue instead of once per message.
    """

    def __init__(self, credentials: Credentials, code: int, flag: int, template: bytes) -> None:
        fields = msgspec.json.decode(template % (0, b'""'), type=dict[str, str])
        fields[ACCESS_KEY] = credentials.access_key
        values = {name: value.replace("%", "%%") for name, value in fields.items()}
        values |= {"g": "%d", "i": "%s"}
        self._values = "".join(values[name] for name in sorted(values))
        self._secret = credentials.secret_key.encode()
        auth_fields = msgspec.json.encode({ACCESS_KEY: values[ACCESS_KEY], SIGNATURE: "%b"})
        self._render = request_renderer(code, flag, template[:-1] + b"," + auth_fields[1:])

    def head(self, body: bytes, born_ms: int, properties: bytes, opaque: int) -> bytes:
        """Return the encoded frame without its body. *properties* is a JSON string."""
        values = self._values % (born_ms, _decode_json_string(properties))
        signature = sign(self._secret, values, body)
        return self._render(len(body), born_ms, properties, signature, opaque)
