"""Asks the members what their files say about the broker group's settings. The leader does this.

The responses are recorded in the log, so the next leader knows them even if a member is down. They
also give the room on each member's disk and its fitness to lead, which are never recorded.

See also: `settings.agreement` decides which values apply.
"""

from typing import Final

import structlog
import trio
from attrs import define, field

from dledger_py.actors import ChoreTask
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state import cbor
from dledger_py.broker.state.commands.settings import RecordMemberFiles
from dledger_py.broker.state.errors import MalformedCommand
from dledger_py.broker.state.feature_level import FIRST
from dledger_py.broker.state.recorded_settings import MemberFiles
from dledger_py.broker.store.disk_monitor import Space
from dledger_py.client.errors import ClientError
from dledger_py.ledger.errors import LedgerError
from dledger_py.remoting.commands.operations import GetMemberFiles

log = structlog.get_logger()

INTERVAL_S: Final = 5.0  # Half the interval between retention checks.
QUIET_INTERVAL_S: Final = 20.0
"""The interval while nothing depends on the next round."""
RETRY_INTERVAL_S: Final = 0.1  # Members start one by one, so the first rounds may miss some.
RETRIES_MAX: Final = 20
TIMEOUT_S: Final = 2.0

MEMBER_FILES: Final = cbor.converter(MemberFiles)


@define(eq=False)
class SettingsSurvey(ChoreTask):
    """Keeps `broker.settings` informed of the members and their files."""

    broker: BrokerContext
    _wakeup: trio.Event = field(factory=trio.Event, init=False)
    _is_quiet: bool = field(default=False, init=False)

    def subscribe(self) -> None:
        changes = self.broker.changes
        self.listen(changes.members, self.members_changed)
        self.listen(changes.leading, self.members_changed)
        self.listen(changes.level_raised, self.run_soon)
        self.listen(changes.fitness, self.run_soon)

    def run_soon(self) -> None:
        """Start the next round immediately."""
        self._wakeup.set()

    def members_changed(self) -> None:
        """Derive the settings again. The voters, the role or the whole state may have changed."""
        members = self.broker.ledger.members
        # A founding member that has never run has no files that ever applied.
        self.broker.settings.voters = [
            node
            for node in members.voters
            if members.directory_id_of(node) or node == self.broker.config.node
        ]
        state = self.broker.state
        is_new = state.feature_level.number == FIRST or state.adoption.founded_ms is not None
        self.broker.settings.has_unrecorded_past = not is_new
        self.broker.settings.refresh()
        self.run_soon()

    async def work(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_disk)
            await self._survey_repeatedly()

    async def _watch_disk(self) -> None:
        """End a quiet interval early, because whatever fills this disk may fill the others too."""
        while True:
            await self.broker.disk.wait_short()
            if self._is_quiet:
                self.run_soon()

    async def _survey_repeatedly(self) -> None:
        broker, settings = self.broker, self.broker.settings
        self.members_changed()
        retries = 0
        while True:
            self._wakeup, self._is_quiet = trio.Event(), False
            if not broker.leadership.leads:
                settings.surveyed, settings.is_survey_late, retries = {}, False, 0
                broker.disk.stop_leading()
                broker.fitness.others.clear()
                settings.refresh()
                await self._wakeup.wait()
                continue
            have_all_responded = await self._query_members()
            is_recorded = await self._record()
            is_complete = settings.agreement().members.keys() >= {*broker.ledger.members.names}
            retries = 0 if is_complete else retries + 1
            settings.is_survey_late = retries > RETRIES_MAX
            if 0 < retries <= RETRIES_MAX:
                interval_s = RETRY_INTERVAL_S
            elif have_all_responded and is_recorded and not broker.disk.is_short:
                # The recorded values change only when a member restarts, which starts a round.
                interval_s, self._is_quiet = QUIET_INTERVAL_S, True
            else:
                interval_s = INTERVAL_S
            with trio.move_on_after(interval_s):
                await self._wakeup.wait()

    async def _query_members(self) -> bool:
        """Query the connected members, and return whether all other members have responded."""
        broker = self.broker
        responses: dict[str, MemberFiles] = {}
        spaces: dict[str, Space] = {}

        async def query(node: str, address: str) -> None:
            try:
                async with broker.dialer.open_as_server(address, node) as connection:
                    reply = await connection.call(GetMemberFiles())
                files = MEMBER_FILES.from_primitives(cbor.decode(reply.body))
            except (ClientError, MalformedCommand) as error:
                log.debug("settings.not_surveyed", member=node, reason=str(error))
            else:
                responses[files.node] = files
                broker.fitness.others[files.node] = not reply.header.is_unfit
                if reply.header.room_bytes is not None:
                    spaces[files.node] = Space(
                        reply.header.room_bytes, reply.header.used_bytes or 0
                    )

        others = broker.other_members()
        connected = list(filter(broker.ledger.is_connected_to, others))
        with trio.move_on_after(TIMEOUT_S):
            async with trio.open_nursery() as nursery:
                for node in connected:
                    if address := broker.client_address_of(node):
                        nursery.start_soon(query, node, address)
        names = broker.ledger.members.names
        known = {**broker.settings.surveyed, **responses}
        broker.settings.surveyed = {node: known[node] for node in names if node in known}
        broker.disk.set_other_spaces(
            spaces, down=[node for node in others if node not in connected]
        )
        broker.settings.refresh()
        return responses.keys() >= {*names} - {broker.config.node}

    async def _record(self) -> bool:
        """Record any news in the log, and return whether the log is up to date."""
        broker, agreement = self.broker, self.broker.settings.agreement()
        if not broker.leadership.leads:
            return False
        names = broker.ledger.members.names
        members = {node: files for node, files in agreement.members.items() if node in names}
        # Data of release 0.1 counts as new, but a silent voter's file may contradict the others.
        has_all_files = members.keys() >= {*broker.ledger.members.voters}
        carried_over = agreement.to_carry_over() if has_all_files else ()
        if members == broker.state.settings.members and not carried_over:
            return True
        command = RecordMemberFiles(
            stamped_ms=broker.now_ms(),
            members=tuple(sorted(members.values())),
            carried_over=carried_over,
        )
        try:
            await broker.proposer.commit(command)
        except LedgerError as error:
            log.debug("settings.not_recorded", reason=str(error))  # The next round tries again.
            return False
        return True
