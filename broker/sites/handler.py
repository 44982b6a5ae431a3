"""Handles the requests that show, switch and promote the sites of a broker group."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import pairwise
from typing import Final

import trio
from attrs import define, field

from dledger_py.actors import Chore
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import NoLeader, OutcomeUnknown
from dledger_py.broker.leadership.profile import profile_of
from dledger_py.broker.sites.lag import LagMeter
from dledger_py.broker.sites.promotion import promote
from dledger_py.broker.sites.switch import switch
from dledger_py.ledger import errors
from dledger_py.ledger.membership.members import Members
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.site_rosters import RosterMember, SiteRoster
from dledger_py.remoting.commands.sites import (
    AnnouncePromotion,
    FenceMember,
    GetSiteStatus,
    LogPlace,
    PromoteSite,
    RejoinSite,
    SiteMember,
    SiteStatus,
    SwitchSite,
    TakeOver,
)
from dledger_py.remoting.router import Refused, RequestContext, Response, handles
from dledger_py.terms import epoch_of

LISTING_TIMEOUT_S: Final = 0.5
"""How long a status waits for the archive's folder. A slow response would count as a failure."""


@define(eq=False)
class SiteHandler:
    """Handles requests about sites (codes 59031 to 59036 and 59140). None of them is forwarded."""

    broker: BrokerContext
    meter: Chore[LagMeter]
    _moving: trio.Lock = field(factory=trio.Lock, init=False)

    @handles(GetSiteStatus)
    async def status(self, request: GetSiteStatus, context: RequestContext) -> Response[None]:
        """Return this member's view of the sites."""
        if self.broker.ledger.members.is_standby:  # A switch or a promotion may rely on the result.
            with trio.move_on_after(LISTING_TIMEOUT_S), suppress(OSError):
                await self.broker.archive.find_deleted_files()
        return self._status_response()

    @handles(SwitchSite)
    async def switch(self, request: SwitchSite, context: RequestContext) -> Response[None]:
        """Move the broker group to the other site, and respond once that change is committed."""
        async with self._moving:
            if not self.broker.leadership.leads:
                raise NoLeader(f"member {self.broker.config.node} is not the leader")
            if request.site != self.broker.ledger.members.active_site:
                with _translated_errors():
                    await switch(self.broker, request.site)
        return Response()

    @handles(PromoteSite)
    async def promote(self, request: PromoteSite, context: RequestContext) -> Response[None]:
        """Promote this member's site, and respond once one of its members has taken over."""
        async with self._moving:
            return Response(body=encode_body(await promote(self.broker, request)))

    @handles(AnnouncePromotion)
    async def stop(self, request: AnnouncePromotion, context: RequestContext) -> Response[None]:
        """Stop serving if the promotion is news, and respond once a restart cannot undo that."""
        if self._status().is_of_other_group(request.ledger_folders):
            raise Refused(f"{self.broker.config.node} belongs to another broker group")
        if epoch_of(request.term) > epoch_of(self.broker.ledger.view.term):
            self.broker.ledger.sites.learn_of_promotion(request.term)
            await self.broker.ledger.sites.wait_saved()
        return self._status_response()

    @handles(FenceMember)
    async def fence(self, request: FenceMember, context: RequestContext) -> Response[None]:
        """Durably reject the old site, and describe the log, which can then no longer change."""
        self._require_member(context)
        with _translated_errors():
            await self.broker.ledger.sites.fence(request.term)
        return self._status_response()

    @handles(TakeOver)
    def take_over(self, request: TakeOver, context: RequestContext) -> Response[None]:
        """Become the first leader of the promoted site."""
        self._require_member(context)
        with _translated_errors():
            self.broker.ledger.sites.take_over(request.term)
        return self._status_response()

    @handles(RejoinSite)
    async def rejoin(self, request: RejoinSite, context: RequestContext) -> Response[None]:
        """Give up the local log if this member is superseded. Otherwise, do nothing."""
        with _translated_errors():
            await self.broker.ledger.sites.rejoin()
        return Response()

    def _require_member(self, context: RequestContext) -> None:
        """Keep users from skipping the coordinator's checks. An old site still has deleted ones."""
        remark = "only servers may send this request; use 'dledger site promote'"
        self.broker.require_server(context, remark)

    def _status_response(self) -> Response[None]:
        return Response(body=encode_body(self._status()))

    def _status(self) -> SiteStatus:
        broker, ledger = self.broker, self.broker.ledger
        summary, fork = ledger.sites.log_summary(), ledger.members.fork
        profile = profile_of(broker)
        return SiteStatus(
            broker_name=broker.config.broker_name,
            node=broker.config.node,
            site=ledger.members.own_site,
            state=ledger.sites.state,
            rejoining=ledger.sites.is_rejoining,
            leads=broker.leadership.leads,
            electable=broker.disk.electable,
            refuses_sends=broker.disk.refuses_sends,
            clock_skew_ms=broker.clock.skew_ms() if broker.clock.is_wrong() else 0,
            term=ledger.view.term,
            commit_index=summary.commit,
            last_index=summary.last_index,
            terms=tuple(LogPlace(index=index, term=term) for index, term in summary.terms),
            messages=broker.state.queues.messages_total,
            members=tuple(
                SiteMember(
                    node=view.name,
                    site=view.site,
                    address=broker.client_address_of(view.name) or "",
                )
                for view in ledger.members.views()
            ),
            voters=ledger.members.voters_at(ledger.members.own_site),
            arrivals=() if ledger.members.is_newcomer else ledger.members.arrivals,
            settings=profile.settings,
            is_registered=profile.is_registered,
            lag=self.meter.current.lag(),
            fork=LogPlace(index=fork.index, term=fork.term) if fork else None,
            fork_commit_index=fork.commit if fork else 0,
            epoch_ends=tuple(
                LogPlace(index=next_index - 1, term=term)
                for (_, term), (next_index, next_term) in pairwise(ledger.log.terms)
                if epoch_of(term) < epoch_of(next_term)
            ),
            cluster_id=broker.config.cluster_id,
            fingerprint=ledger.members.fingerprint(),
            directory_id=f"{ledger.members.own.directory_id:x}",
            roster=roster_of(ledger.members),
            knows_of_removal=broker.watch.removal_index > summary.commit,
            has_caught_up=broker.has_caught_up(),
        )


@contextmanager
def _translated_errors() -> Iterator[None]:
    try:
        yield
    except errors.NotLeader as error:
        raise NoLeader(str(error)) from error
    except errors.Refused as error:
        raise Refused(str(error)) from error
    except errors.Indefinite as error:
        raise OutcomeUnknown from error


def roster_of(members: Members) -> SiteRoster:
    """Describe the configuration in the local log to a promotion."""
    term, index = members.position
    return SiteRoster(
        term=term,
        index=index,
        members={
            name: RosterMember(
                site=details.site,
                directory_id=f"{details.directory_id:x}" if details.directory_id else "",
                counts=name in members.voters_at(details.site),
            )
            for name, details in members.details.items()
        },
    )
