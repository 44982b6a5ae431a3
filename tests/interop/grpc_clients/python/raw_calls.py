"""Makes arbitrary MessagingService calls with grpcio. Messages use protobuf's JSON form."""

import functools
import queue

import grpc
from commands import serve
from google.protobuf import json_format, message_factory
from rocketmq.grpc_protocol import service_pb2

SERVICE = service_pb2.DESCRIPTOR.services_by_name["MessagingService"]
channel = functools.cache(grpc.insecure_channel)


class Operations:
    def __init__(self):
        self.streams = {}

    def call(self, endpoint, method, request, client_id, timeout_s, language):
        """Make a call and return all responses.

        For Telemetry, return only the first response and keep the stream open for `read`.
        """
        described = SERVICE.methods_by_name[method]
        request_class = message_factory.GetMessageClass(described.input_type)
        start = channel(endpoint).stream_stream(
            f"/{SERVICE.full_name}/{method}",
            request_class.SerializeToString,
            message_factory.GetMessageClass(described.output_type).FromString,
        )
        metadata = [
            ("x-mq-client-id", client_id),
            ("x-mq-language", language),
            ("x-mq-client-version", "5.1.2"),
        ]
        requests = queue.SimpleQueue()
        requests.put(json_format.ParseDict(request, request_class()))
        responses = decoded(start(iter(requests.get, None), timeout_s, metadata))
        if method == "Telemetry":
            self.streams[client_id] = responses
            return self.read(client_id)
        requests.put(None)
        return list(responses)

    def read(self, client_id):
        return [next(self.streams[client_id], {"grpc_status": "OK"})]


def decoded(responses):
    try:
        for response in responses:
            yield json_format.MessageToDict(response, preserving_proto_field_name=True)
    except grpc.RpcError as error:
        yield {"grpc_status": error.code().name, "grpc_message": error.details()}


serve(Operations())
