"""Gathering the evidence for `standing.judge`, and keeping the node's record of its machine."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from repl.cluster.setup import home as homes
from repl.cluster.setup import standing
from repl.cluster.setup.standing import Facts, Home, Standing
from repl.config.addresses import Address, parse_address
from repl.config.settings import Config
from repl.messages.errors import Refused
from repl.node.logs import logger
from repl.node.supervisor import file_work
from repl.node.supervisor.admission import calls
from repl.node.tasks import set_within

LOOKUP_TIMEOUT_S: Final = 1.0
#: How often a running node looks whether an address has come that it lacked at its start.
RECHECK_S: Final = 10.0


class Examiner:
    """The standing of this machine. `stop` ends the daemon, once another machine is the node."""

    def __init__(self, config: Config, stop: Callable[[], None]) -> None:
        self.config = config
        self._stop = stop
        self.standing = Standing.WAITING
        #: The node's address, as far as this machine knows it. A clone's files may name another.
        self.known_address: Address | None = None
        #: Whether another machine has answered there, or the catalogue has named one.
        self.is_elsewhere = False
        #: Set once the daemon has to end.
        self.refusal: Refused | None = None
        self._home: Home | None = None
        #: Whether the record on the disk is older than `_home`.
        self._is_unsaved = False
        self._was_listed_in_this_run = False
        self._is_reloaded = asyncio.Event()
        self._turn = asyncio.Lock()

    async def examine(self, *, is_dialled: bool = False) -> Standing:
        """Judge this machine anew, and record the result."""
        config = self.config
        if not self._is_unsaved:  # an operator may have removed the file
            self._home = await file_work.run(homes.load, config)
        home = self._home
        facts = await self._read_facts()
        known = await self._find_known_address()
        self.known_address = known
        other_answers = False
        if known is not None and not (facts.has_address and str(known) == facts.address):
            is_stranger = self.standing is Standing.STRANGER
            other_answers = await calls.does_namesake_answer(config, known, is_stranger=is_stranger)
        self.standing = standing.judge(
            home, facts, other_answers=other_answers, is_dialled=is_dialled
        )
        if self.standing is Standing.NODE:
            await self._keep(standing.home_of(config.node.name, home, facts))
        elif other_answers:
            home = home or Home(config.node.name, str(known), assignment=facts.assignment)
            await self._keep(replace(home, is_elsewhere=True))
        self.is_elsewhere = self._home is not None and self._home.is_elsewhere
        return self.standing

    async def _read_facts(self) -> Facts:
        config = self.config
        has_address = False
        if (address := homes.address_of(config)) is not None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LOOKUP_TIMEOUT_S):
                    has_address = await file_work.run(homes.is_here, address)
        facts = await file_work.run(homes.read_facts, config, self._home, has_address)
        if not has_address and not facts.source_host:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LOOKUP_TIMEOUT_S):
                    source_host = await file_work.run(homes.source_host_by_name, config)
                    facts = replace(facts, source_host=source_host)
        return facts

    async def _find_known_address(self) -> Address | None:
        if self._home is not None:
            with contextlib.suppress(ValueError):
                return parse_address(self._home.address)
        if joined := await file_work.run(homes.joined_as, self.config):
            return parse_address(joined.replication_address)
        return homes.address_of(self.config)

    async def _keep(self, home: Home) -> None:
        if home == self._home and not self._is_unsaved:
            return
        self._home = home
        try:
            await file_work.run(homes.save, self.config, home)
        except OSError as error:
            if not self._is_unsaved:
                what = f"Cannot write {homes.path_of(self.config)}, by which a clone is recognised."
                logger("node").warning(what, why=error.strerror)
            self._is_unsaved = True
        else:
            self._is_unsaved = False

    # While the node runs.

    def reconfigure(self, config: Config) -> None:
        """Take a reload. A new address or bundle is the operator's word, and makes no stranger."""
        self.config = config
        if config.node.listen is not None:
            self._is_reloaded.set()

    async def follow(self) -> None:
        """Keep the record current, until cancelled."""
        while True:
            is_complete = (self._home is None or self._home.is_direct) and not self._is_unsaved
            await set_within(self._is_reloaded, None if is_complete else RECHECK_S)
            self._is_reloaded.clear()
            async with self._turn:
                if self.refusal is None:
                    await self._refresh()

    async def _refresh(self) -> None:
        facts = await self._read_facts()
        home = self._home
        had_address = home is not None and home.is_direct and home.address == facts.address
        # A copy of the running machine must not record its hardware as the node's.
        if facts.has_address or not had_address:
            await self._keep(standing.home_of(self.config.node.name, home, facts))

    async def check_listing(self, listed_address: str) -> bool:
        """Take the node's address in the catalogue. Return whether this machine is the node.

        Only a machine that was away gives the name up. Otherwise one wrong entry would stop a node
        that serves.
        """
        async with self._turn:
            home = self._home
            if home is None or self.refusal is not None:
                return self.refusal is None
            if listed_address == home.address:
                self._was_listed_in_this_run = True
                if not home.is_listed:
                    await self._keep(replace(home, is_listed=True))
            elif standing.is_superseded(home, listed_address) and not self._was_listed_in_this_run:
                await self._keep(replace(home, address=listed_address, is_elsewhere=True))
                self.refusal = Refused(
                    f"This machine is no longer {home.node}.",
                    f"while it was away, a machine at {listed_address} has become that node",
                    "start repld again, and follow:  replctl status",
                    code="STRANGER",
                )
                self._stop()
            return self.refusal is None
