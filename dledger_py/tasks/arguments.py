"""Converts a task's arguments and its return value to JSON and back, by their annotations."""

import inspect
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Any

import msgspec

from dledger_py.client.bodies import encode_body
from dledger_py.tasks.messages import TaskMessage
from dledger_py.tasks.values import encode_value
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
            bound = self.signature.bind(*args, **kwargs)
        except TypeError as error:
            raise TypeError(f"{self._name}(): {error}") from None
        self._convert(bound, lambda value, decode: msgspec.Raw(encode_value(value, decode)))
        by_name = {**bound.arguments, **bound.kwargs}
        return list(bound.args[: len(args)]), {name: by_name[name] for name in kwargs}

    def decode(self, message: TaskMessage) -> inspect.BoundArguments:
        """Return the arguments of a call, with its defaults. **Raises** TypeError."""
        arguments = self.signature.bind(*message.args, **message.kwargs)
        self._convert(arguments, _decode_argument)
        arguments.apply_defaults()
        return arguments

    def encode_result(self, value: object) -> str:
        """Return a return value as JSON. **Raises** TypeError or ValueError."""
        return encode_body(encode_value(value, self._result_decoder)).decode()

    def decode_result(self, text: str) -> Any:
        """Return a stored return value. **Raises** ValueError if it has another type."""
        return self._result_decoder(text.encode())

    def _convert(
        self, bound: inspect.BoundArguments, convert: Callable[[Any, JsonDecoder], object]
    ) -> None:
        """Replace each argument, including those in `*args` and `**kwargs`."""
        for name, value in bound.arguments.items():
            decode, kind = self._decoders[name], self.signature.parameters[name].kind
            try:
                if kind is inspect.Parameter.VAR_POSITIONAL:
                    bound.arguments[name] = tuple(convert(item, decode) for item in value)
                elif kind is inspect.Parameter.VAR_KEYWORD:
                    bound.arguments[name] = {key: convert(value[key], decode) for key in value}
                else:
                    bound.arguments[name] = convert(value, decode)
            except TypeError as error:
                raise TypeError(f"argument {name!r} of {self._name}(): {error}") from None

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


def _decode_argument(encoded: msgspec.Raw, decode: JsonDecoder) -> object:
    try:
        return decode(bytes(encoded))
    except ValueError as error:
        raise TypeError(str(error)) from None
