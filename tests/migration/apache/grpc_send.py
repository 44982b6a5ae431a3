"""Sends one signed message over gRPC, as a RocketMQ 5 producer does."""

import h2.connection
import h2.events
import trio

from dledger_py.proxy.methods import PATH
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from tests.proxy.harness import message, signed

TIMEOUT_S = 60


async def send_over_grpc(endpoint: str, topic: str, user: str, secret: str) -> str:
    """Return the name of the response's status code, or the text of a gRPC error."""
    request = rpc.SendMessageRequest(messages=[message(topic, message_type=pb.NORMAL)])
    data = request.SerializeToString()
    headers = {":method": "POST", ":scheme": "http", ":path": f"{PATH}SendMessage"}
    headers |= {":authority": endpoint, "content-type": "application/grpc", "te": "trailers"}
    headers |= {"x-mq-client-id": user, "grpc-timeout": f"{TIMEOUT_S}S", **signed(user, secret)}
    connection = h2.connection.H2Connection()
    connection.initiate_connection()
    connection.send_headers(1, list(headers.items()))
    connection.send_data(1, b"\0" + len(data).to_bytes(4) + data, end_stream=True)
    host, port = endpoint.split(":")
    body, received = b"", {}
    with trio.fail_after(TIMEOUT_S):
        async with await trio.open_tcp_stream(host, int(port)) as stream:
            while b"grpc-status" not in received:
                await stream.send_all(connection.data_to_send())
                chunk = await stream.receive_some()
                assert chunk, f"{endpoint} closed the connection"
                for event in connection.receive_data(chunk):
                    if isinstance(event, h2.events.DataReceived):
                        body += event.data
                    received.update(getattr(event, "headers", ()))
    if not body:
        return received.get(b"grpc-message", b"no response").decode()
    return pb.Code.Name(rpc.SendMessageResponse.FromString(body[5:]).status.code)
