"""Declares request and response headers as attrs classes, and generates their codecs.

    @frozen(kw_only=True)
    class QueryOffset(Request[OffsetReply]):
        code: ClassVar = RequestCode.QUERY_CONSUMER_OFFSET
        consumer_group: str
        queue_id: Int32
        set_zero_if_not_found: bool = True

Invariants:
- Wire names are derived from attribute names (`queue_id` becomes `queueId`). A field can override
  its wire name, as in `wire("clientID")`.
- A field without a default is required. A missing or invalid field raises `MalformedHeader`, which
  names the class and the field. All values are strings on the wire, regardless of their type here.
- Each code belongs to one class, and declaring a second class for it fails at import time.
  `add_variant` registers another code for a class, optionally with different wire names. For
  example, SEND_MESSAGE_V2 is a *variant* of `SendMessage` rather than a separate command.
- A decoder and an encoder are generated for each class and variant, much as attrs generates
  `__init__`. They run for every message, and a loop over the fields would be three times as slow.

JSON *bodies* are defined in the modules under `commands`.
"""

from collections.abc import Callable, Iterator, Mapping
from types import UnionType
from typing import (
    Annotated,
    Any,
    ClassVar,
    Final,
    NoReturn,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

import attrs
from attrs import define, frozen

from dledger_py.remoting.wire.codes import RequestCode

# Java's int, which mypy treats as plain int. A field declared as `int` is a long.
Int32 = Annotated[int, 32]

_WIRE_NAME: Final = "wire_name"
_OTHER_NAME: Final = "other_wire_name"

Decode = Callable[[Mapping[str, str]], Any]
Encode = Callable[[Any], dict[str, str]]


class Malformed(Exception):
    """Raised when a request cannot be parsed. The request has had no effect."""


class MalformedHeader(Malformed):
    """A header field is missing or invalid."""

    def __init__(self, header: type, wire_name: str, problem: str) -> None:
        super().__init__(f"{header.__name__}.{wire_name}: {problem}")


@define(kw_only=True)
class Header:
    """The named fields of a request or a response.

    The base classes are not frozen, which lets the most frequent requests be mutable. A frozen
    class with 14 fields takes 0.8 µs longer to instantiate. All other headers are frozen.
    """

    @classmethod
    def __attrs_init_subclass__(cls) -> None:
        """Register a request class under its code. attrs calls this for each new subclass."""
        if "code" in cls.__dict__:
            _register(cls)


@define(kw_only=True)
class Request[ReplyT_co: "Header | None"](Header):
    """A request header. The response to a `Request[None]` has no header fields."""

    code: ClassVar[RequestCode]


@define(kw_only=True)
class Reply(Header):
    """A response header."""


@frozen
class RequestVariant:
    """One of a request class's codes, with the wire names that apply to that code."""

    code: int
    request: type[Request[Any]]
    names: Mapping[str, str]
    decode: Decode
    encode: Encode


_VARIANTS: dict[int, RequestVariant] = {}
_DEFAULT_CODECS: dict[type, tuple[Decode, Encode]] = {}


def wire(name: str, *, alias: str = "", default: Any = attrs.NOTHING) -> Any:
    """Declare a field whose wire name cannot be derived from its attribute name.

    In a JSON body, the field is also accepted under the name `alias`.
    """
    return attrs.field(default=default, metadata={_WIRE_NAME: name, _OTHER_NAME: alias})


def add_variant(
    request: type[Request[Any]],
    code: RequestCode,
    fixed: Mapping[str, Any] | None = None,
    /,
    **names: str,
) -> None:
    """Register `code` as an additional code for `request`.

    `names` maps wire names to attributes (`a="producer_group"`), and other attributes keep their
    usual wire names. `fixed` contains attribute values that the code implies, regardless of the
    fields in the request.
    """
    _add(code, request, {attribute: name for name, attribute in names.items()}, fixed or {})


def request_variants() -> Iterator[RequestVariant]:
    """Iterate over all registered request variants in ascending order of their codes."""
    return iter(sorted(_VARIANTS.values(), key=lambda variant: variant.code))


def decode[HeaderT: Header](header: type[HeaderT], fields: Mapping[str, str]) -> HeaderT:
    """Decode `fields` as an instance of `header`, using the default wire names.

    **Raises** MalformedHeader if a field is missing or invalid.
    """
    result: HeaderT = _default_codecs(header)[0](fields)
    return result


def encode(header: Header, code: int | None = None) -> dict[str, str]:
    """Encode the fields of `header` as strings, omitting None values.

    If `code` is given, use the wire names of that code.
    """
    if code is not None:
        return _VARIANTS[code].encode(header)
    return _default_codecs(type(header))[1](header)


def reply_type(request: type[Request[Any]]) -> type[Header] | None:
    """Return the response class that is given as the type argument of `Request[...]`."""
    for base in getattr(request, "__orig_bases__", ()):
        if get_origin(base) is Request:
            (reply,) = get_args(base)
            return None if reply is type(None) else reply
    raise TypeError(f"{request.__name__} must derive from Request[<reply type>]")


def wire_name(field: attrs.Attribute[Any]) -> str:
    """Return the wire name of a field in a header or a JSON body."""
    return field.metadata.get(_WIRE_NAME) or _camel(field.name)


def other_wire_name(field: attrs.Attribute[Any]) -> str:
    """Return the alternative name of a field in a JSON body, or an empty string if it has none."""
    name: str = field.metadata.get(_OTHER_NAME, "")
    return name


def wire_names(header: type[Header]) -> dict[str, str]:
    """Return the wire names of a header's fields, keyed by attribute name."""
    return {field.name: wire_name(field) for field in attrs.fields(header)}


def _camel(name: str) -> str:
    first, *others = name.split("_")
    return first + "".join(word.capitalize() for word in others)


def _register(request: type[Any]) -> None:
    reply_type(request)
    _add(request.code, request, {}, {})


def _add(
    code: int, request: type[Request[Any]], names: Mapping[str, str], fixed: Mapping[str, Any]
) -> None:
    existing_variant = _VARIANTS.get(code)
    if existing_variant is not None:
        raise TypeError(
            f"cannot register code {code} for {request.__name__}: it is already registered for "
            f"{existing_variant.request.__name__}"
        )
    all_names = wire_names(request) | dict(names)
    decode, encode = _generate_at_first_call(request, all_names, fixed)
    _VARIANTS[code] = RequestVariant(code, request, all_names, decode, encode)


def _default_codecs(header: type[Header]) -> tuple[Decode, Encode]:
    pair = _DEFAULT_CODECS.get(header)
    if pair is None:
        pair = _DEFAULT_CODECS[header] = _generate(header, wire_names(header), {}, {})
    return pair


# --- reading and writing one class ---------------------------------------------------------------

# Most integers in a header are small, and a lookup costs a third as much as parsing and checking.
_SMALL_INTEGERS: Final = {str(number): number for number in range(-1, 256)}

_BITS: Final[dict[Any, int]] = {int: 64, Int32: 32}


def value_type(hint: Any) -> tuple[Any, bool]:
    """Strip `| None` from a type. Return the remaining type and whether it was optional."""
    if get_origin(hint) in (Union, UnionType):
        members = [member for member in get_args(hint) if member is not type(None)]
        assert len(members) == 1, hint
        return members[0], True
    return hint, False


_STUBS: Final = compile(
    "def decode(fields): return generate()[0](fields)\n"
    "def encode(header): return generate()[1](header)\n",
    "<header>",
    "exec",
)


def _generate_at_first_call(
    header: type[Header], names: Mapping[str, str], fixed: Mapping[str, Any]
) -> tuple[Decode, Encode]:
    """Return a decoder and an encoder that generate their code on the first call.

    Generation is lazy because a process uses only a few of the request classes that it imports.
    Routes keep references to the two functions, so their `__code__` is replaced in place. Later
    calls therefore need no wrapper.
    """

    def generate() -> tuple[Decode, Encode]:
        pair = _generate(header, names, fixed, scope)
        decode.__code__, encode.__code__ = pair[0].__code__, pair[1].__code__
        return pair

    scope: dict[str, Any] = {"generate": generate}
    exec(_STUBS, scope)
    decode, encode = scope["decode"], scope["encode"]
    return decode, encode


def _generate(
    header: type[Header], names: Mapping[str, str], fixed: Mapping[str, Any], scope: dict[str, Any]
) -> tuple[Decode, Encode]:
    """Compile the decoder and the encoder for one class, with `scope` as their globals.

    For `queue_id: Int32` and `topic: str | None = None`, the generated code is:

        def decode(fields):
            get = fields.get
            try:
                v0 = fields["queueId"]
                t0 = v0
                v0 = small(t0)
                if v0 is None:
                    v0 = int(t0)
                    if not -2147483648 <= v0 < 2147483648: raise ValueError
                v1 = get("topic")
                if v1 is None: v1 = default1
            except (KeyError, ValueError) as error:
                explain(fields, error)
            return make(queue_id=v0, topic=v1)

        def encode(header):
            fields = {}
            fields["queueId"] = str(header.queue_id)
            if header.topic is not None: fields["topic"] = header.topic
            return fields
    """
    hints = get_type_hints(header, include_extras=True)
    scope |= {"make": header, "new": header.__new__, "small": _SMALL_INTEGERS.get}
    checks: list[_Check] = []
    reads, writes = ["pass"], []
    for number, field in enumerate(attrs.fields(header)):
        kind, optional = value_type(hints[field.name])
        writes.append(_encoding_code(field.name, names[field.name], kind, optional))
        if field.name in fixed:
            scope[f"v{number}"] = fixed[field.name]
        else:
            required = field.default is attrs.NOTHING
            scope[f"default{number}"] = field.default
            reads += _decoding_code(number, names[field.name], kind, required)
            checks.append((names[field.name], required, _BITS.get(kind)))

    def explain(fields: Mapping[str, str], error: Exception) -> NoReturn:
        _explain(header, checks, fields, error)

    scope["explain"] = explain
    source = (
        "def decode(fields):\n"
        "    get = fields.get\n"
        "    try:\n"
        f"        {_indented(reads, 8)}\n"
        "    except (KeyError, ValueError) as error:\n"
        "        explain(fields, error)\n"
        f"    {_indented(_construction_code(header, names), 4)}\n"
        "def encode(header):\n"
        "    fields = {}\n"
        f"    {_indented(writes, 4)}\n"
        "    return fields\n"
    )
    exec(compile(source, f"<{header.__name__}>", "exec"), scope)
    return scope["decode"], scope["encode"]


def _construction_code(header: type[Header], names: Mapping[str, str]) -> list[str]:
    """Generate the code that builds the header.

    For a mutable class, the code bypasses `__init__` and assigns the attributes directly, which
    halves the cost.
    """
    variables = [(name, f"v{number}") for number, name in enumerate(names)]
    if header.__setattr__ is object.__setattr__ and not hasattr(header, "__attrs_post_init__"):
        assignments = [f"header.{name} = {variable}" for name, variable in variables]
        return ["header = new(make)", *assignments, "return header"]
    return [f"return make({', '.join(f'{name}={variable}' for name, variable in variables)})"]


def _indented(lines: list[str], width: int) -> str:
    return f"\n{' ' * width}".join(lines)


def _decoding_code(number: int, wire_name: str, kind: Any, required: bool) -> list[str]:
    value = f"v{number}"
    lookup = f"fields[{wire_name!r}]" if required else f"get({wire_name!r})"
    lines = [f"{value} = {lookup}"]
    if kind is bool:
        # Parse like Java's Boolean.parseBoolean, but also accept "1". The C++ 1.x client sends "1"
        # to mark a batch, and RocketMQ's brokers fail to recognise it.
        lines.append(f'{value} = {value} == "true" or {value}.lower() in ("true", "1")')
    elif kind is not str:
        text = f"t{number}"
        bound = 1 << _BITS[kind] - 1
        lines += [
            f"{text} = {value}",
            f"{value} = small({text})",
            f"if {value} is None:",
            f"    {value} = int({text})",
            f"    if not -{bound} <= {value} < {bound}: raise ValueError",
        ]
    if required:
        return lines
    conversion = [f"    {line}" for line in lines[1:]]
    lines = [lines[0], f"if {value} is None: {value} = default{number}"]
    return [*lines, "else:", *conversion] if conversion else lines


def _encoding_code(name: str, wire_name: str, kind: Any, optional: bool) -> str:
    value = f"header.{name}"
    if kind is bool:
        text = f'"true" if {value} else "false"'
    elif kind is str:
        text = value
    else:
        text = f"str({value})"
    write = f"fields[{wire_name!r}] = {text}"
    return f"if {value} is not None: {write}" if optional else write


_Check = tuple[str, bool, int | None]  # wire name, required, bits of an integer


def _explain(
    header: type[Header], checks: list[_Check], fields: Mapping[str, str], error: Exception
) -> NoReturn:
    """Raise an error that identifies the field on which the generated decoder failed."""
    for wire_name, required, bits in checks:
        text = fields.get(wire_name)
        if text is None:
            if required:
                raise MalformedHeader(header, wire_name, "missing") from error
        elif bits is not None and not _fits(text, bits):
            problem = f"{text[:40]!r} is not a {bits}-bit integer"
            raise MalformedHeader(header, wire_name, problem) from error
    raise error


def _fits(text: str, bits: int) -> bool:
    try:
        value = int(text)
    except ValueError:
        return False
    return value.bit_length() < bits or value == -(1 << bits - 1)
