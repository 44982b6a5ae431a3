"""Converts a task's arguments and its return value to JSON and back, by their annotations.

Invariant: an argument is stored under the name of its parameter, however it was passed, so it
cannot reach another parameter in another release. A message's `args` are the items of `*args`.
"""

import inspect
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from operator import attrgetter
from typing import Any

import msgspec

from dledger_py.client.bodies import encode_body
from dledger_py.tasks.messages import TaskMessage
from dledger_py.tasks.values import decode_value, encode_value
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
        items, by_name = [], {}
        for name, value in bound.arguments.items():
            kind = self.signature.parameters[name].kind
            if kind is inspect.Parameter.VAR_POSITIONAL:
                items = list(value)
            elif kind is not inspect.Parameter.VAR_KEYWORD:
                by_name[name] = value
            elif taken := [key for key in value if key in self._named]:
                raise TypeError(
                    f"{self._name}(): the keyword {taken[0]!r} is also the name of a "
                    "positional-only parameter; rename one of them"
                )
            else:
                by_name |= value
        return items, by_name

    def decode(self, message: TaskMessage) -> inspect.BoundArguments:
        """Return the arguments of a call, with its defaults. **Raises** TypeError."""
        stored = self._stored_signature.bind(*message.args, **message.kwargs)
        self._convert(stored, _decode_argument)
        stored.apply_defaults()
        return inspect.BoundArguments(self.signature, stored.arguments)

    def encode_result(self, value: object) -> str:
        """Return a return value as JSON. **Raises** TypeError or ValueError."""
        return encode_body(encode_value(value, self._result_decoder)).decode()

    def decode_result(self, text: str) -> Any:
        """Return a stored return value. **Raises** ValueError if it has another type."""
        return decode_value(text.encode(), self._result_decoder)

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
    def _named(self) -> dict[str, inspect.Parameter]:
        """The parameters other than `*args` and `**kwargs`, made keyword-only."""
        return {
            name: parameter.replace(kind=parameter.KEYWORD_ONLY)
            for name, parameter in self.signature.parameters.items()
            if parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        }

    @cached_property
    def _stored_signature(self) -> inspect.Signature:
        """The signature that a message's `args` and `kwargs` fit."""
        parameters = {**self.signature.parameters, **self._named}
        return inspect.Signature(sorted(parameters.values(), key=attrgetter("kind")))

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
        return decode_value(bytes(encoded), decode)
    except ValueError as error:
        raise TypeError(str(error)) from None
