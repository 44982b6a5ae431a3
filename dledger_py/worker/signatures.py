"""Determines from a function's annotations which arguments the worker passes to it."""

import inspect
import sys
from annotationlib import Format
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from enum import IntEnum
from functools import partial
from importlib import import_module
from operator import attrgetter
from types import SimpleNamespace
from typing import Any, Final, TypeAliasType, get_args, get_origin, get_type_hints

import msgspec.inspect
from attrs import frozen

from dledger_py.client import Client, Message, sync
from dledger_py.client.bodies import decode_json

Function = Callable[..., Any]
Decoder = Callable[[Message], Any]
JsonDecoder = Callable[[bytes], Any]


class Argument(IntEnum):
    """What a parameter receives. The value is an index into the values of a call."""

    BODY = 0
    MESSAGE = 1
    CLIENT = 2


_ASYNC_TYPES: Final = {Message: Argument.MESSAGE, Client: Argument.CLIENT}
_PLAIN_TYPES: Final = {sync.Message: Argument.MESSAGE, sync.Client: Argument.CLIENT}
_VARIADIC: Final = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)


@frozen(kw_only=True)
class Signature:
    """Describes how to call a handler or a hook."""

    function: Function
    is_async: bool
    """Whether the function runs in the event loop rather than in a thread."""
    positional: tuple[Argument, ...]
    keywords: Mapping[str, Argument]
    decode: Decoder | None
    """The decoder for one body, or None if the function has no parameter for it."""
    body_type: Any = None
    """The annotation of that parameter."""
    takes_list: bool = False
    """Whether an `around_calls` generator takes its messages as a list."""

    def takes(self, argument: Argument) -> bool:
        return argument in self.positional or argument in self.keywords.values()

    def call(self, *values: object) -> Any:
        """Call the function. *values* are the body, the message and the client."""
        arguments = map(values.__getitem__, self.positional)
        if not self.keywords:
            return self.function(*arguments)
        keywords = {name: values[argument] for name, argument in self.keywords.items()}
        return self.function(*arguments, **keywords)


class UnresolvedAnnotation(TypeError):
    """An annotation names something that is not defined, or not defined yet."""


def name_of(function: Function) -> str:
    """Return the name by which logs and statistics refer to *function*."""
    return str(getattr(innermost(function), "__name__", type(function).__name__))


def is_async(function: Function) -> bool:
    """Check whether *function*, or the function that it decorates, is defined with `async def`."""
    return any(
        inspect.iscoroutinefunction(candidate) or inspect.isasyncgenfunction(candidate)
        for candidate in (function, type(function).__call__, innermost(function))
    )


def signature_of(function: Function) -> inspect.Signature:
    """Like `inspect.signature`, but an annotation that cannot be evaluated is not an error."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)


def check_runs_when_called(function: object) -> None:
    """Raise TypeError unless calling *function* runs its code."""
    if not callable(function):
        raise TypeError(f"the decorator expects a function, not {function!r}")
    inner = inspect.unwrap(function)
    if inspect.isgeneratorfunction(inner) or inspect.isasyncgenfunction(inner):
        raise TypeError(f"{name_of(function)}() must not contain `yield`, or it would never run")


def names_in_caller(depth: int) -> Mapping[str, Any]:
    """Return the local names of the code that applies a decorator, for string annotations."""
    frame = sys._getframe(depth)
    return {} if frame.f_locals is frame.f_globals else dict(frame.f_locals)


def read_signature(
    function: Function, local_names: Mapping[str, Any], *, batch: bool = False
) -> Signature:
    """Return the signature of *function*, whose annotations may refer to *local_names*.

    **Raises** TypeError if the worker cannot supply a parameter that has no default.
    """
    positional: list[Argument] = []
    keywords: dict[str, Argument] = {}
    decode = body_type = None
    for index, parameter in enumerate(signature_of(function).parameters.values()):
        is_optional = parameter.default is not parameter.empty
        if parameter.kind in _VARIADIC:
            continue
        where = f"parameter {parameter.name!r} of {name_of(function)}()"
        try:
            annotation = _annotation(function, parameter, local_names, where)
        except TypeError:
            if is_optional:
                continue
            raise
        argument = _classify(annotation, where, is_async(function), batch=batch)
        if argument is Argument.BODY:
            if is_optional and (index or decode):
                continue
            if decode is not None:
                raise TypeError(
                    f"{where} would be a second body; annotate it as Message or Client, or give it "
                    "a default"
                )
            decode, body_type = _decoder(annotation, where, batch=batch), annotation
        if index == len(positional) and parameter.kind is not parameter.KEYWORD_ONLY:
            positional.append(argument)
        else:
            keywords[parameter.name] = argument
    return Signature(
        function=function,
        is_async=is_async(function),
        positional=tuple(positional),
        keywords=keywords,
        decode=decode,
        body_type=body_type,
    )


def read_generator_signature(function: Function, local_names: Mapping[str, Any]) -> Signature:
    """Like `read_signature`, for an `around_calls` generator, which cannot receive the body."""
    positional: list[Argument] = []
    keywords: dict[str, Argument] = {}
    are_lists: set[bool] = set()
    for index, parameter in enumerate(signature_of(function).parameters.values()):
        if parameter.kind in _VARIADIC:
            continue
        where = f"parameter {parameter.name!r} of {name_of(function)}()"
        is_optional, annotation = parameter.default is not parameter.empty, None
        if parameter.annotation is not parameter.empty:
            with suppress(TypeError) if is_optional else nullcontext():
                annotation = _annotation(function, parameter, local_names, where)
        is_list = _item_type(annotation) is not None
        argument = _classify(annotation, where, is_async(function), batch=is_list)
        if argument is Argument.BODY:
            if is_optional:
                continue
            raise TypeError(f"{where} must be annotated as Message, list[Message] or Client")
        if argument is Argument.MESSAGE:
            are_lists.add(is_list)
        if index == len(positional) and parameter.kind is not parameter.KEYWORD_ONLY:
            positional.append(argument)
        else:
            keywords[parameter.name] = argument
    if len(are_lists) > 1:
        raise TypeError(f"{name_of(function)}() must take either Message or list[Message]")
    return Signature(
        function=function,
        is_async=is_async(function),
        positional=tuple(positional),
        keywords=keywords,
        decode=None,
        takes_list=True in are_lists,
    )


def check_takes_tick(signature: Signature) -> None:
    """Raise TypeError if the function has a parameter for the body that a time does not fit."""
    if signature.decode is None or signature.body_type is bytes:
        return
    try:
        msgspec.json.decode(b'"2000-01-01T00:00:00Z"', type=signature.body_type)
    except msgspec.ValidationError:
        raise TypeError(
            f"periodic job {name_of(signature.function)}() receives the time of its tick; annotate "
            "that parameter as datetime, or remove it"
        ) from None


def innermost(function: Function) -> Function:
    inner: Function = inspect.unwrap(function)
    return innermost(inner.func) if isinstance(inner, partial) else inner


def _annotation(
    function: Function, parameter: inspect.Parameter, local_names: Mapping[str, Any], where: str
) -> Any:
    """Evaluate one annotation. The others may name types that only a type checker imports."""
    if parameter.annotation is parameter.empty:
        raise TypeError(
            f"{where} has no annotation; annotate it with the type of the body (such as bytes, "
            "str, dict or a dataclass), or as Message or Client"
        )
    return evaluate_annotation(function, parameter.annotation, local_names, where)


def evaluate_annotation(
    function: Function, annotation: object, local_names: Mapping[str, Any], where: str
) -> Any:
    """Return the type that an annotation of *function* names. **Raises** UnresolvedAnnotation."""
    inner = innermost(function)
    global_names = getattr(inner, "__globals__", getattr(type(inner).__call__, "__globals__", {}))
    holder = SimpleNamespace(__annotations__={"value": annotation})
    try:
        hints = get_type_hints(holder, global_names, local_names, include_extras=True)
        return _without_alias(hints["value"])
    except (NameError, AttributeError) as error:
        raise _unresolved(where, error) from None


def _unresolved(where: str, error: Exception) -> UnresolvedAnnotation:
    return UnresolvedAnnotation(
        f"cannot evaluate the annotation of {where}: {error}; define or import the name at the top "
        "level of the module, and not under `if TYPE_CHECKING:`"
    )


def _without_alias(annotation: Any) -> Any:
    """Return the type that a name from a `type` statement stands for."""
    while isinstance(annotation, TypeAliasType):
        annotation = annotation.__value__
    return annotation


def _item_type(annotation: Any) -> Any:
    """Return the `X` of `list[X]` or `Sequence[X]`, or None for any other annotation."""
    if get_origin(annotation) in (list, Sequence) and get_args(annotation):
        return _without_alias(get_args(annotation)[0])
    return None


def _classify(annotation: Any, where: str, in_loop: bool, *, batch: bool) -> Argument:
    own, foreign = (_ASYNC_TYPES, _PLAIN_TYPES) if in_loop else (_PLAIN_TYPES, _ASYNC_TYPES)
    item = _item_type(annotation)
    for cls in foreign:
        if cls in (annotation, item):
            kind, module = ("an async", "client") if in_loop else ("a plain", "client.sync")
            raise TypeError(
                f"{where} has the wrong {cls.__name__} class for {kind} function; import "
                f"{cls.__name__} from dledger_py.{module}"
            )
    for cls, argument in own.items():
        if cls not in (annotation, item):
            continue
        if (item is not None) != (batch and argument is Argument.MESSAGE):
            expected = cls.__name__ if item is not None else "list[Message]"
            raise TypeError(
                f"{where} must be annotated as {expected}; a handler receives a list of messages "
                "if and only if it has batch="
            )
        return argument
    return Argument.BODY


def _decoder(annotation: Any, where: str, *, batch: bool) -> Decoder:
    if batch and (annotation := _item_type(annotation)) is None:
        raise TypeError(f"{where} must be a list, such as list[Order], because of batch=")
    try:
        return decoder_for(annotation)
    except NameError as error:
        raise _unresolved(where, error) from None
    except TypeError as error:
        raise TypeError(f"cannot decode a body for {where}: {error}") from None


def decoder_for(annotation: Any) -> Decoder:
    """Return a function that converts a message's body to *annotation*, or raises an error.

    **Raises** TypeError if no body could be converted to that type.
    """
    if annotation is bytes:
        return attrgetter("body")
    if annotation is str:
        return attrgetter("text")
    decode = json_decoder_for(annotation)
    return lambda message: decode(message.body)


def json_decoder_for(annotation: Any) -> JsonDecoder:
    """Return a function that converts JSON to *annotation*, or raises ValueError.

    Invariant: pydantic is imported only if the annotation contains one of its classes.

    **Raises** TypeError if JSON cannot represent that type.
    """
    if any(_is_pydantic(part) for part in _parts(annotation)):
        # Unlike `decode_json`, pydantic also supports unions of models and its own dataclasses.
        validate: JsonDecoder = import_module("pydantic").TypeAdapter(annotation).validate_json
        return validate
    for cls in _unknown_classes(msgspec.inspect.type_info(annotation), set()):
        if not _is_pydantic(cls):
            raise TypeError(
                f"{cls.__name__} is not a JSON type, a dataclass, an attrs class, a "
                "msgspec.Struct or a pydantic model"
            )
    hash(annotation)  # `decode_json` caches its decoders, and would fail for every message.
    return partial(decode_json, kind=annotation)


def _is_pydantic(annotation: object) -> bool:
    return hasattr(annotation, "__pydantic_validator__")


def _parts(annotation: object) -> Iterator[object]:
    """Yield *annotation* and its type arguments, recursively."""
    yield annotation
    for argument in get_args(annotation):
        yield from _parts(argument)


def _unknown_classes(node: object, seen: set[int]) -> Iterator[type]:
    """Yield the classes in msgspec's description of a type that msgspec cannot decode.

    msgspec itself reports them only when it decodes a body, which would reject every message.
    """
    if id(node) in seen:  # The type is recursive.
        return
    seen.add(id(node))
    if isinstance(node, msgspec.inspect.CustomType):
        if node.cls is not object:
            yield node.cls
    elif isinstance(node, tuple):
        for item in node:
            yield from _unknown_classes(item, seen)
    elif isinstance(node, msgspec.inspect.Type | msgspec.inspect.Field):
        for name in node.__struct_fields__:
            yield from _unknown_classes(getattr(node, name), seen)
