"""Converts a task's arguments and its return value to JSON and back, by their annotations."""

import inspect
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any

import msgspec

from dledger_py.client.bodies import encode_body
from dledger_py.tasks.messages import TaskMessage
from dledger_py.worker.signatures import (
    Function,
    JsonDecoder,
    UnresolvedAnnotation,
    evaluate_annotation,
    json_decoder_for,
    name_of,
    signature_of,
)


class TaskSignature:
    """The parameters and the return type of one task's function."""

    def __init__(self, function: Function, local_names: Mapping[str, Any]) -> None:
        self._function, self._local_names = function, local_names
        self._name = name_of(function)
        self.signature = signature_of(function)

    def check(self) -> None:
        """Raise TypeError unless JSON can represent each annotated type."""
        _ = self._decoders, self._result_decoder

    def encode(
        self, args: Sequence[object], kwargs: Mapping[str, object]
    ) -> tuple[list[msgspec.Raw], dict[str, msgspec.Raw]]:
        """Return the arguments of a message. **Raises** TypeError if a worker would refuse them."""
        try:
            self.signature.bind(*args, **kwargs)
            encoded_args = [_encode(value) for value in args]
            encoded_kwargs = {name: _encode(value) for name, value in kwargs.items()}
        except TypeError as error:
            raise TypeError(f"{self._name}(): {error}") from None
        self._decode(encoded_args, encoded_kwargs)
        return encoded_args, encoded_kwargs

    def decode(self, message: TaskMessage) -> inspect.BoundArguments:
        """Return the arguments of a call, with its defaults. **Raises** TypeError."""
        arguments = self._decode(message.args, message.kwargs)
        arguments.apply_defaults()
        return arguments

    def encode_result(self, value: object) -> str:
        """Return a return value as JSON. **Raises** TypeError or ValueError."""
        return encode_body(None, json=value).decode()

    def decode_result(self, text: str) -> Any:
        """Return a stored return value. **Raises** ValueError if it has another type."""
        return self._result_decoder(text.encode())

    def _decode(
        self, args: Sequence[msgspec.Raw], kwargs: Mapping[str, msgspec.Raw]
    ) -> inspect.BoundArguments:
        bound = self.signature.bind(*args, **kwargs)
        for name, encoded in bound.arguments.items():
            decode = self._decoders[name]
            try:
                if isinstance(encoded, tuple):  # These are the values of *args.
                    bound.arguments[name] = tuple(decode(bytes(item)) for item in encoded)
                elif isinstance(encoded, dict):
                    bound.arguments[name] = {key: decode(bytes(encoded[key])) for key in encoded}
                else:
                    bound.arguments[name] = decode(bytes(encoded))
            except ValueError as error:
                raise TypeError(f"argument {name!r} of {self._name}(): {error}") from None
        return bound

    @cached_property
    def _decoders(self) -> dict[str, JsonDecoder]:
        decoders = {}
        for name, parameter in self.signature.parameters.items():
            where = f"parameter {name!r} of task {self._name}()"
            if parameter.annotation is parameter.empty:
                raise TypeError(
                    f"{where} needs an annotation, by which a worker rebuilds its value"
                )
            decoders[name] = self._decoder(parameter.annotation, where)
        return decoders

    @cached_property
    def _result_decoder(self) -> JsonDecoder:
        annotation = self.signature.return_annotation
        where = f"the return value of task {self._name}()"
        return self._decoder(Any if annotation is self.signature.empty else annotation, where)

    def _decoder(self, annotation: object, where: str) -> JsonDecoder:
        kind = evaluate_annotation(self._function, annotation, self._local_names, where)
        try:
            return json_decoder_for(kind)
        except NameError as error:
            raise UnresolvedAnnotation(f"cannot evaluate the type of {where}: {error}") from None
        except TypeError as error:
            raise TypeError(f"{where} cannot be stored as JSON: {error}") from None


def _encode(value: object) -> msgspec.Raw:
    return msgspec.Raw(encode_body(None, json=value))
