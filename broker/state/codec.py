"""Encodes commands as the payloads of log entries, and decodes them.

A payload starts with a one-byte tag and a one-byte version. `PutMessages` and each
`ConditionalPut` have custom layouts that end with message records. Every other command is one
canonical CBOR array of its fields (see `cbor`).

Invariants: A tag is never reused, and the fields of a released command never change. Changing a
command's meaning requires a new tag. Adding fields requires a new version, and the old version
stays supported. A member stops if it cannot decode a payload. Skipping the entry would cause the
members' states to diverge.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

from dledger_py.broker.state import put_messages
from dledger_py.broker.state.cbor import Converter, Primitives, converter, decode, encode
from dledger_py.broker.state.commands import Command
from dledger_py.broker.state.commands.archive import (
    AbandonChunks,
    DropChunks,
    ExpireMessages,
    RecordChunk,
)
from dledger_py.broker.state.commands.closing import AdvanceRetirement, SetClosed
from dledger_py.broker.state.commands.copies import AdoptDefinitions, ReplaceUsers
from dledger_py.broker.state.commands.delays import (
    MOVE_TAG,
    MoveMessages,
    RecallMessage,
    decode_move,
)
from dledger_py.broker.state.commands.idle_groups import RecordGroupUse
from dledger_py.broker.state.commands.jobs import MarkDeadLetters, PurgeMessages
from dledger_py.broker.state.commands.lite import (
    ChangeLiteSubscription,
    CleanUpLiteTopics,
    KeepLiteLinks,
    ResetLiteOffsets,
)
from dledger_py.broker.state.commands.locks import LockQueues, UnlockQueues
from dledger_py.broker.state.commands.log import RaiseFeatureLevel, TrimLog
from dledger_py.broker.state.commands.lost_chunks import GiveUpChunk
from dledger_py.broker.state.commands.offsets import (
    CommitOffsets,
    EndResets,
    ResetOffsets,
    StartQueue,
    Subscribe,
    Unsubscribe,
)
from dledger_py.broker.state.commands.peers import (
    EndPlans,
    PlaceTopic,
    RecordPeerTopics,
    RemovePeer,
)
from dledger_py.broker.state.commands.pops import (
    REDELIVER_TAG,
    REPLACE_TAG,
    AcknowledgeMessages,
    ExpirePops,
    FailMessages,
    InterruptCohort,
    InterruptPops,
    PopDeferringMessages,
    PopFairMessages,
    PopKeyedMessages,
    PopMessages,
    RedeliverMessages,
    ReleaseMessages,
    RenewPops,
    ReplaceMessage,
    ReturnWithErrors,
    SetRequestMode,
    decode_redelivery,
    decode_replacement,
)
from dledger_py.broker.state.commands.resizes import RecordResize
from dledger_py.broker.state.commands.settings import ChangeSettings, RecordMemberFiles
from dledger_py.broker.state.commands.tags import PopSortedMessages, RecordTags
from dledger_py.broker.state.commands.topics_and_groups import (
    DeleteGroup,
    DeleteTopic,
    EnsureGroups,
    EnsureTopics,
    Initialise,
    PutGroup,
    PutTopic,
)
from dledger_py.broker.state.commands.transaction_batches import (
    BATCH_TAG,
    EndTransactions,
    decode_end_transactions,
)
from dledger_py.broker.state.commands.transactions import (
    END_TAG,
    CheckedTransactions,
    EndTransaction,
    decode_end_transaction,
    encode_end_transaction,
)
from dledger_py.broker.state.commands.trims import TrimMessages
from dledger_py.broker.state.commands.unread_topics import RecordBroadcasts
from dledger_py.broker.state.commands.users import (
    CreateUser,
    DeletePolicies,
    DeleteUser,
    PutPolicies,
    PutUserQuota,
    UpdateUser,
)
from dledger_py.broker.state.commands.versions import IfUnchanged, Subject
from dledger_py.broker.state.commands.writers import RecordWriters
from dledger_py.broker.state.errors import MalformedCommand, UnknownCommand
from dledger_py.broker.state.put_messages import PutMessages, decode_put_messages
from dledger_py.ledger.machine import is_loss_command

COMMANDS: Final[Mapping[int, type[Command]]] = {
    2: Initialise,
    3: EnsureTopics,
    4: PutTopic,
    5: DeleteTopic,
    6: EnsureGroups,
    7: PutGroup,
    8: DeleteGroup,
    9: CommitOffsets,
    10: TrimLog,
    11: LockQueues,
    12: UnlockQueues,
    14: RecallMessage,
    16: CheckedTransactions,
    17: ResetOffsets,
    18: EndResets,
    19: PopMessages,
    20: AcknowledgeMessages,
    22: SetRequestMode,
    23: RaiseFeatureLevel,
    24: ExpirePops,
    25: CreateUser,
    26: UpdateUser,
    27: DeleteUser,
    28: PutPolicies,
    29: DeletePolicies,
    30: ReleaseMessages,
    31: PopKeyedMessages,
    32: ChangeLiteSubscription,
    33: CleanUpLiteTopics,
    34: ResetLiteOffsets,
    36: RecordChunk,
    37: DropChunks,
    38: ExpireMessages,
    39: AbandonChunks,
    40: PutUserQuota,
    45: TrimMessages,
    46: Subscribe,
    47: StartQueue,
    48: RecordWriters,
    49: GiveUpChunk,
    50: FailMessages,
    51: RenewPops,
    52: InterruptPops,
    53: PopDeferringMessages,
    54: RecordPeerTopics,
    55: RemovePeer,
    56: PlaceTopic,
    57: EndPlans,
    58: SetClosed,
    60: ChangeSettings,
    61: RecordMemberFiles,
    62: Unsubscribe,
    64: AdoptDefinitions,
    65: ReplaceUsers,
    71: ReturnWithErrors,
    73: PurgeMessages,
    74: MarkDeadLetters,
    80: InterruptCohort,
    82: AdvanceRetirement,
    84: RecordResize,
    90: RecordTags,
    91: PopSortedMessages,
    92: RecordGroupUse,
    95: IfUnchanged,
    96: RecordBroadcasts,
    98: KeepLiteLinks,
    100: PopFairMessages,
}
"""The commands that are encoded as CBOR, keyed by tag. All of them have version 1."""

VERSION: Final = 1

ConditionalPut = (
    MoveMessages | EndTransaction | EndTransactions | RedeliverMessages | ReplaceMessage
)

CONDITIONAL_PUT_DECODERS: Final[Mapping[int, Callable[[bytes | memoryview], ConditionalPut]]] = {
    MOVE_TAG: decode_move,
    END_TAG: decode_end_transaction,
    REDELIVER_TAG: decode_redelivery,
    REPLACE_TAG: decode_replacement,
    BATCH_TAG: decode_end_transactions,
}
"""The decoders of the commands that store messages conditionally, keyed by tag."""

_CONDITION: Final = converter(tuple[Subject, int, bytes])
"""The fields of `IfUnchanged`, whose command is stored as a payload of its own."""


def _flatten_condition(condition: IfUnchanged) -> Primitives:
    row = condition.subject, condition.version, encode_command(condition.command)
    return _CONDITION.to_primitives(row)


def _build_condition(values: Primitives) -> IfUnchanged:
    subject, version, payload = _CONDITION.from_primitives(values)
    command = decode_command(payload)
    if isinstance(command, PutMessages | ConditionalPut):
        raise MalformedCommand("malformed command: a command with messages cannot have a version")
    return IfUnchanged(subject=subject, version=version, command=command)


_IF_UNCHANGED: Final[Converter[Any]] = Converter(_flatten_condition, _build_condition)
_CONVERTERS: Final[Mapping[int, Converter[Command]]] = {
    tag: _IF_UNCHANGED if command is IfUnchanged else converter(command)
    for tag, command in COMMANDS.items()
}
_TAGS: Final = {command: tag for tag, command in COMMANDS.items()}


def encode_command(command: Command) -> bytes:
    """Encode a command as a payload.

    Commands that carry new records have separate encoders: `encode_put_messages`, `encode_move`,
    `encode_end_transactions`, `encode_redelivery` and `encode_replacement`.
    """
    if isinstance(command, EndTransaction):
        return encode_end_transaction(command)
    tag = _TAGS[type(command)]
    return bytes((tag, VERSION)) + encode(_CONVERTERS[tag].to_primitives(command))


def decode_command(payload: bytes | memoryview) -> Command | PutMessages:
    """Decode the command in a payload.

    **Raises** `UnknownCommand` if this build does not know the tag or the version, and
    `MalformedCommand` if no encoder could have produced the bytes.
    """
    if len(payload) < 2:
        raise MalformedCommand(
            "malformed command: payload is too short for a tag and a version "
            f"({len(payload)} bytes)"
        )
    tag, version = payload[0], payload[1]
    if tag == put_messages.TAG:
        return decode_put_messages(payload)
    if tag in CONDITIONAL_PUT_DECODERS:
        return CONDITIONAL_PUT_DECODERS[tag](payload)
    if tag not in COMMANDS or version != VERSION:
        raise UnknownCommand(tag, version)
    return _CONVERTERS[tag].from_primitives(decode(bytes(payload[2:])))


def timestamp_of(payload: bytes | memoryview) -> int | None:
    """Return the time at which a command was proposed, or None if the ledger added the command.

    **Raises** the same errors as `decode_command`.
    """
    return None if is_loss_command(payload) else decode_command(payload).stamped_ms


def messages_in(payload: bytes | memoryview) -> tuple[int, PutMessages] | None:
    """Return the `PutMessages` embedded in a payload, as (offset, decoded command).

    Return None if the entry carries no messages. **Raises** the same errors as `decode_command`.
    """
    tag = payload[0]
    if tag == put_messages.TAG:
        return 0, decode_put_messages(payload)
    if tag not in CONDITIONAL_PUT_DECODERS:
        return None
    command = CONDITIONAL_PUT_DECODERS[tag](payload)
    messages = command.messages
    return None if messages is None else (command.messages_at, messages)


def first_record_at(payload: bytes | memoryview) -> int | None:
    """Return the offset of the first record within a payload, or None if it carries no records.

    **Raises** the same errors as `decode_command`.
    """
    embedded_put = messages_in(payload)
    if embedded_put is None or not embedded_put[1].table:
        return None
    messages_at, messages = embedded_put
    return messages_at + messages.records_at
