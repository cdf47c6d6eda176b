"""This node's wastebasket: what it holds, and when each replica expires or yields its room."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Final

from repl.cluster.catalogue.model import wastebasket as rules
from repl.cluster.catalogue.model.entries import Catalogue, PlacedReplica, Trouble, VolumeEntry
from repl.cluster.catalogue.model.reports import KeptReport
from repl.cluster.catalogue.model.wastebasket import (
    DiscardCause,
    HealthProof,
    Kept,
    PurgeOrder,
    Warrant,
    Worth,
)
from repl.cluster.catalogue.recovery.kept_copies import Inventory
from repl.config.settings import Config
from repl.core.model.retirement import renewed_ancestry
from repl.disk.replica import spare_room
from repl.messages.errors import NoSuchThing, Refused, ReplError
from repl.messages.steps import Advice, Step, Steps
from repl.messages.units import format_size
from repl.node.supervisor import file_work, grace
from repl.node.supervisor.meters.sharing_meter import SharingMeter
from repl.node.supervisor.wastebasket import decision, door, files
from repl.node.supervisor.wastebasket.decision import Evidence, Stay
from repl.node.supervisor.wastebasket.files import Item
from repl.node.tasks import set_within

SCAN_PAUSE_S: Final = 10.0
#: The pause while a kept replica is in the way of a new one.
BLOCKING_PAUSE_S: Final = 1.0
#: How long a proof stands for the listing and the room. An erasure always takes a new one.
PROOF_SHOWN_S: Final = 120.0
#: How long a replica is reserved for an undelete whose entry is not written yet.
RESERVED_S: Final = 60.0
#: Some filesystems show freed space only after a while.
FREEING_S: Final = 2.0
#: A replica that shares all but this part of its blocks is not erased to free space.
WORTH_ERASING_SHARE: Final = 0.01


@dataclass(frozen=True, slots=True)
class Surroundings:
    """What the wastebasket needs of its node."""

    config: Callable[[], Config]
    #: The newest that is known, and None while this node may lack volumes.
    catalogue: Callable[[], Catalogue | None]
    #: Reads the catalogue again. If etcd does not answer soon, it returns why.
    refresh: Callable[[], Awaitable[str]]
    #: The replicas that run here, or are being put away.
    held: Callable[[], Iterable[PlacedReplica]]
    #: Asks all other nodes whether a catalogue names their replicas. It needs no etcd.
    confirm: Callable[[Catalogue], Awaitable[bool]]
    #: Asks a volume's primary. Returns the proof, or why there is none.
    prove: Callable[[VolumeEntry], Awaitable[HealthProof | Trouble]]
    #: Has a volume's primary verify its replica. Returns "" once that has ended, or else why not.
    verify: Callable[[VolumeEntry], Awaitable[str]]
    #: Takes a volume's name, and an event's code, text and fields.
    emit: Callable[..., None]
    on_change: Callable[[], None]
    sharing: SharingMeter


class Wastebasket:
    """The replicas that this node keeps after a deletion or a move.

    Run `tend` as a task. All changes of the files happen one at a time.
    """

    def __init__(self, node: Surroundings) -> None:
        self._node = node
        self._name, self._state_dir = node.config().node.name, node.config().node.state_dir
        #: Those with a folder, and all that are listed.
        self._stored: dict[int, Item] = {}
        self._items: dict[int, Item] = {}
        #: By item: since when, by the monotonic clock, it counts as given up.
        self._since_s: dict[tuple[int, bool, int], float] = {}
        self._put_away: set[int] = set()
        self._proven_s: dict[int, float] = {}
        self._reserved_until_s: dict[int, float] = {}
        self._troubles: dict[int, Trouble] = {}
        #: The items that have a trouble, and still count as free space.
        self._yielding: set[int] = set()
        #: The items for whose space a new replica waits.
        self._blocking: set[int] = set()
        self._published: tuple[dict[int, int], dict[str, int]] | None = None
        self._turn, self._woken = asyncio.Lock(), asyncio.Event()
        self._started_time_s = time.time()
        node.sharing.watchers.append(self._woken.set)

    @property
    def _catalogue(self) -> Catalogue:
        return self._node.catalogue() or Catalogue()

    @property
    def _keep_s(self) -> float:
        cluster = self._node.config().cluster
        assert cluster is not None
        return cluster.keep_deleted_s

    def on_new_catalogue(self) -> None:
        """Look again, because an order may concern a kept replica."""
        if self._items:
            self._woken.set()

    # What it holds.

    def reports(self) -> tuple[KeptReport, ...]:
        """Return `wastebasket` of the node's report."""
        return tuple(
            KeptReport(
                replace(self._shown(item), settings={}),
                sum(self._used_bytes(item).values()),
                len(item.snapshots or ()),
                self._trouble_of(item),
                len(item.undo_versions),
            )
            for item in list(self._items.values())[: 2 * rules.KEPT_MAX]
        )

    def _used_bytes(self, item: Item) -> dict[int, int]:
        """Return what erasing an item in its turn frees, by each filesystem's device number."""
        used_bytes = dict(item.used_bytes)
        if (device := item.sharing_device) in used_bytes:
            share = self._node.sharing.share_of(item.kept.backing, device)
            duplicate_bytes = used_bytes[device] if share is None else share.duplicate_bytes
            used_bytes[device] = max(0, used_bytes[device] - duplicate_bytes)
        return used_bytes

    def _yield_of(self, item: Item) -> dict[int, int]:
        """Like `_used_bytes`, without the filesystems on which that is next to nothing."""
        return {
            device: used_bytes
            for device, used_bytes in self._used_bytes(item).items()
            if used_bytes > WORTH_ERASING_SHARE * item.used_bytes[device]
        }

    def _shown(self, item: Item) -> Kept:
        return rules.with_present_name(item.kept, self._catalogue)

    def _trouble_of(self, item: Item) -> Trouble | None:
        kept = self._shown(item)
        if kept.worth is Worth.MISSING:
            why = f"{kept.backing} is missing on {self._name}, as if its disk were not mounted"
            return self._staying(kept, why, "mount that disk", "forgets it, if that disk is lost")
        if (heir := self._heir_lacking(kept)) is not None:
            why = f"{kept.backing} on {self._name} may have data that {heir.name} lacks"
            why += ", which was undeleted"
            return self._staying(kept, why, _way_to_read(kept), is_final=True)
        if kept.id in self._troubles:
            return self._troubles[kept.id]
        if self._is_given_up(item):
            return None
        if kept.cause is DiscardCause.FOUND:
            why = f"no metadata on {self._name} says what {kept.backing} holds"
            return self._staying(kept, why, "copy what you need from it")
        if self._node.catalogue() and kept.entry_id not in self._catalogue.volumes:
            why = f"the cluster has forgotten the volume of {kept.backing} on {self._name}"
            return self._staying(kept, why, "copy what you need from it")
        return Trouble("REPLICA_KEPT", f"{self._name} has not checked the volume yet")

    def _heir_lacking(self, kept: Kept) -> VolumeEntry | None:
        """Return the undeleted volume for whose sake a replica of a deleted one stays."""
        catalogue = self._catalogue
        entry = catalogue.volumes.get(kept.entry_id)
        if (entry is not None and not entry.is_deleted) or rules.is_purged(kept, catalogue):
            return None
        return rules.spared_for(kept, catalogue)

    def _staying(
        self,
        kept: Kept,
        why: str,
        first: Steps,
        does: str = "deletes it",
        *,
        is_final: bool = False,
    ) -> Trouble:
        words = f"{kept.name} --purge --id {kept.id:016x}"
        command = f"replctl delete {words} --confirm {kept.name}"
        advice = Advice(first, Step(f"or this {does}", command, loses="that copy"))
        return Trouble("REPLICA_KEPT", why, advice, is_final)

    def _is_given_up(self, item: Item) -> bool:
        kept = item.kept
        return kept.id in self._proven_s or rules.order_for(kept, self._catalogue) is not None

    def _is_reserved(self, kept: Kept) -> bool:
        is_claimed = time.monotonic() < self._reserved_until_s.get(kept.id, 0.0)
        return is_claimed or rules.is_wanted_back(kept, self._name, self._catalogue)

    def _spare(self) -> list[Item]:
        """Return the items that would yield their room, in that order."""
        spare = (
            item.kept
            for item in self._items.values()
            if self._may_yield(item) and not self._is_reserved(item.kept)
        )
        return [self._items[each.id] for each in rules.in_order_of_yielding(spare)]

    def _may_yield(self, item: Item) -> bool:
        trouble = self._trouble_of(item)
        if trouble is None:
            return True
        return item.kept.id in self._yielding and trouble is self._troubles.get(item.kept.id)

    def keeper_of(self, device: str, entry_id: int) -> int:
        """Return the id of the deleted volume's replica that lies on a device, or 0."""
        found = (
            each.kept for each in self._items.values() if each.kept.cause is DiscardCause.DELETED
        )
        return next((e.id for e in found if (e.backing, e.entry_id) == (device, entry_id)), 0)

    def spare_bytes(self) -> dict[int, int]:
        """Return how much would yield, by the device number of each filesystem."""
        found: dict[int, int] = {}
        for item in self._spare():
            for device, used_bytes in self._yield_of(item).items():
                found[device] = found.get(device, 0) + used_bytes
        return found

    async def _scan(self) -> None:
        config, catalogue = self._node.config(), self._node.catalogue()
        held = {each.id: each.backing for each in self._node.held()}
        self._put_away &= held.keys()
        held = {key: path for key, path in held.items() if key not in self._put_away}
        stored = await file_work.run(files.read_all, self._state_dir, self._stored)
        self._stored = {key: item for key, item in stored.items() if key not in held}
        strays: list[Item] = []
        if catalogue is not None and config.cluster is not None:
            used = [*held.values(), *(each.kept.backing for each in stored.values())]
            used += [each.backing for each in config.volumes.values()]
            used += [r.backing for e in catalogue.live if (r := e.replica_on(self._name))]
            former = rules.former_files(catalogue, self._name)
            strays = await file_work.run(files.find_strays, config.cluster.disks, former, used)
        self._items = {each.kept.id: each for each in strays} | self._stored
        self._since_s = {key: at for key, at in self._since_s.items() if key[0] in self._items}
        for by_item in (self._proven_s, self._reserved_until_s, self._troubles):
            for key in by_item.keys() - self._items.keys():
                del by_item[key]
        self._yielding &= self._items.keys()
        self._blocking &= self._items.keys()

    async def _publish(self) -> None:
        """Tell the workers and the report how much room would yield."""
        sharing = self._node.sharing
        # A block that several items share is freed with the last of them.
        spare = {each.kept.id: each for each in reversed(self._spare())}
        staying = [each for each in self._items.values() if each.kept.id not in spare]
        in_order = [each for each in (*staying, *spare.values()) if each.sharing_device]
        sharing.follow_kept({each.kept.backing: each.sharing_device for each in in_order})
        shared = {p: each.shared_bytes for p, each in sharing.shares.items() if each.shared_bytes}
        if (figures := (self.spare_bytes(), shared)) != self._published:
            with contextlib.suppress(OSError):  # the next look tries again
                await file_work.run(spare_room.publish, self._node.config().node.control, *figures)
                self._published = figures
        self._node.on_change()

    # Into it and out of it. These raise OSError and ReplError.

    async def put_away(self, held: VolumeEntry, entry: VolumeEntry, replica_id: int) -> None:
        """Take a stopped replica, and list it although its node still counts it as held."""
        async with self._turn:
            await file_work.run(files.put_away, self._state_dir, self._name, held, entry)
            self._stored.pop(replica_id, None)
            self._put_away.add(replica_id)
            await self._scan()
            await self._publish()
        self._woken.set()

    async def inventory(self, name: str) -> Inventory:
        """Return what this node has now of the volumes with one name."""
        async with self._turn:
            await self._scan()
            shown = (replace(each, kept=self._shown(each)) for each in self._items.values())
            items = [each for each in shown if each.kept.name == name]
            held = tuple(each.id for each in self._node.held())
            return Inventory(tuple(map(files.facts_of, items)), held)

    async def reserve(self, kept_id: int) -> Kept:
        """Check that a replica can be brought back, and keep it from yielding for a while."""
        async with self._turn:
            await self._scan()
            if (item := self._items.get(kept_id)) is None:
                what = f"{self._name} keeps that replica no longer."
                raise NoSuchThing(what, "", "replctl list --deleted", code="NOT_KEPT")
            try:
                await file_work.run(files.prepare, self._state_dir, item.kept)
            except (ReplError, OSError) as failure:
                error = failure if isinstance(failure, ReplError) else _unusable(failure)
                what = f"The replica of {item.kept.name} that {self._name} keeps cannot be opened."
                advice = "use another one with --id ID:  replctl list --deleted"
                raise Refused(what, f"{error.what} {error.why}", advice, code=error.code) from None
            self._reserved_until_s[kept_id] = time.monotonic() + RESERVED_S
            await self._publish()
            return item.kept

    async def bring_back(self, entry: VolumeEntry) -> None:
        """Make the kept replica that an entry names this node's replica of that volume."""
        assert entry.revival is not None
        async with self._turn:
            kept_id = entry.revival.kept_id
            if await file_work.run(files.bring_back, self._state_dir, self._name, kept_id, entry):
                text = f"{self._name} has made {entry.name} of a replica from its wastebasket"
                self._node.emit(entry.name, "VOLUME_UNDELETED", text, id=f"{entry.origin:016x}")
            self._stored.pop(kept_id, None)
            self._items.pop(kept_id, None)
        self._woken.set()

    async def erase_former(self, entry_id: int, kept_id: int, by: str) -> int:
        """Erase what is kept here of a volume, or only one replica. Return how many are gone."""
        await self._node.refresh()
        async with self._turn:
            await self._scan()
            named = [each for each in self._items.values() if each.kept.entry_id == entry_id]
            named = [each for each in named if kept_id in (0, each.kept.id)]
            for item in named:
                if self._is_reserved(item.kept):
                    what = f"{item.kept.name} is not deleted on {self._name}."
                    raise Refused(what, "it is being undeleted", "replctl list", code="VOLUME_BUSY")
            for item in named:
                await self._erase(item, PurgeOrder(entry_id), "KEPT_ERASED", f"{by} requested that")
            await self._publish()
            return len(named)

    async def require_dispensable(self, kept_id: int, heir: VolumeEntry) -> None:
        """Refuse unless an undeleted volume may overwrite the device of this kept replica."""
        is_current = await self._catch_up(needs_place=True)
        if (item := self._items.get(kept_id)) is None:
            return
        if await self._warrant_for(item, is_current, needs_place=True) is None:
            trouble = self._holding_up(item, heir)
            what = f"{self._name} has not started its replica of {heir.name}."
            raise Refused(what, trouble.why, trouble.advice, code=trouble.code)

    async def why_without_space(self, entry: VolumeEntry) -> Trouble | None:
        """Return why an undeleted volume's new replica must wait for a kept one's space."""
        if not entry.origin:
            return None
        if not self._items:
            async with self._turn:
                await self._scan()
        for item in list(self._items.values()):
            if await self._is_in_the_way(item, entry):
                if item.kept.id not in self._blocking:
                    self._blocking.add(item.kept.id)
                    self._woken.set()
                return self._holding_up(item, entry)
        return None

    async def _is_in_the_way(self, item: Item, heir: VolumeEntry) -> bool:
        """Return whether a volume's replica is yet to be made here, and fits only without this."""
        replica = heir.replica_on(self._name)
        heirs = decision.dependents(item.kept, self._catalogue)
        if replica is None or replica.is_device or heir.id == item.kept.entry_id:
            return False
        if all(each.id != heir.id for each in heirs) or self._is_reserved(item.kept):
            return False
        return await file_work.run(_lacks_space, replica.backing, self._yield_of(item))

    def _holding_up(self, item: Item, heir: VolumeEntry) -> Trouble:
        """Return the trouble of a volume whose new replica needs the place of a kept one."""
        kept = self._shown(item)
        why = f"its replica on {self._name} needs the place of {kept.backing}"
        trouble = self._trouble_of(item)
        if trouble is None:
            return Trouble("REPLICA_KEPT", why, "wait")
        move = Step("put the replica elsewhere", f"replctl move {heir.name} --from {self._name}")
        first = move if trouble.is_final else "wait"
        return self._staying(kept, f"{why}; {trouble.why}", first, is_final=trouble.is_final)

    async def release_device(self, device: str, successor: str) -> None:
        """Forget the deleted volumes that have used a device which a new replica takes."""
        async with self._turn:
            for item in [each for each in self._items.values() if each.kept.backing == device]:
                if order := rules.order_for(item.kept, self._catalogue):
                    await self._erase(item, order, "KEPT_YIELDED", f"{successor} takes its device")

    # Erasing.

    async def _erase(self, item: Item, warrant: Warrant, code: str, why: str) -> None:
        kept = item.kept
        used_bytes = sum(self._used_bytes(item).values())
        await file_work.run(door.erase, self._state_dir, kept, warrant)
        self._stored.pop(kept.id, None)
        del self._items[kept.id]
        text = (
            f"{self._name} has erased its kept replica of {kept.name} ({format_size(used_bytes)})"
        )
        fields = {"id": f"{kept.entry_id:016x}", "used_bytes": used_bytes}
        self._node.emit(kept.name, code, f"{text}: {why}", **fields)

    async def _catch_up(self, *, needs_place: bool) -> bool:
        """Read the catalogue again, and return whether this node has missed no undelete.

        Call it without the turn: another node may hold its own, and ask this one.
        """
        is_outdated = bool(await self._node.refresh())
        if (catalogue := self._node.catalogue()) is None:
            return False
        return not is_outdated or (needs_place and await self._node.confirm(catalogue))

    async def _decide(
        self, item: Item, is_current: bool, needs_place: bool
    ) -> Warrant | Stay | None:
        """Gather the evidence of this moment, and apply the rule to it."""
        catalogue = self._catalogue
        volumes = decision.dependents(item.kept, catalogue)
        verified: set[int] = set()
        while True:
            proofs = {each.id: await self._node.prove(each) for each in volumes}
            evidence = Evidence(self._name, catalogue, is_current, proofs, verified)
            verdict = decision.decide(item, evidence, needs_place=needs_place)
            if not isinstance(verdict, Stay) or verdict.to_verify is None:
                return verdict
            if why := await self._node.verify(verdict.to_verify):
                return replace(verdict, why=f"{verdict.why}, and {why}")
            verified.add(verdict.to_verify.id)

    async def _warrant_for(
        self, item: Item, is_current: bool, *, needs_place: bool
    ) -> Warrant | None:
        """Return what permits an item's erasure now. Without that, note why it stays."""
        kept = self._shown(item)
        has_dependents = bool(decision.dependents(kept, self._catalogue))
        verdict = await self._decide(item, is_current, needs_place)
        self._proven_s.pop(kept.id, None)
        self._troubles.pop(kept.id, None)
        self._yielding.discard(kept.id)
        if not isinstance(verdict, Stay):
            if verdict is not None and has_dependents:
                self._proven_s[kept.id] = time.monotonic()
            return verdict
        where = f"in {kept.backing} on {self._name}"
        why = f"the former replica of {kept.name} stays {where}: {verdict.why}"
        first = _way_to_read(kept) if verdict.is_final else "wait until the volume is healthy"
        self._troubles[kept.id] = self._staying(kept, why, first, is_final=verdict.is_final)
        if verdict.may_yield:
            self._yielding.add(kept.id)
        return None

    async def _renew_ancestry(self, kept: Kept, proof: HealthProof) -> None:
        """Keep a later proof possible, although the volume prunes its lineage."""
        async with self._turn:
            if (item := self._stored.get(kept.id)) is None or item.record is None:
                return
            ancestry = renewed_ancestry(item.record, proof.generations, item.ancestry)
            if ancestry is not None and ancestry != item.ancestry:
                with contextlib.suppress(OSError):  # a full disk must not prevent an erasure
                    await file_work.run(files.store_ancestry, self._state_dir, kept, ancestry)
                    self._stored[kept.id] = self._items[kept.id] = replace(item, ancestry=ancestry)

    async def _let_go(
        self, item: Item, code: str, why: str, *, is_current: bool, needs_place: bool
    ) -> bool:
        """Erase an item if a warrant covers it now. Return whether it is gone."""
        if self._is_reserved(item.kept):
            return False
        warrant = await self._warrant_for(item, is_current, needs_place=needs_place)
        if warrant is None or self._is_reserved(item.kept):
            return False
        try:
            await self._erase(item, warrant, code, why)
        except (ReplError, OSError) as error:
            cause = error.why if isinstance(error, ReplError) else error.strerror
            why = f"{item.kept.backing} cannot be erased on {self._name}: {cause}"
            advice = error.advice if isinstance(error, ReplError) else "check that disk"
            self._troubles[item.kept.id] = Trouble("NODE_LAGS", why, advice, is_final=True)
            return False
        return True

    async def make_room(self, path: str, free_bytes: int, volume: str) -> None:
        """Let items yield until the filesystem of `path` has this much free. Raises OSError."""
        is_current = await self._catch_up(needs_place=True)
        why = f"{volume} needs the space"
        async with self._turn:
            device = (await file_work.run(os.stat, path)).st_dev
            yields = [(each, self._yield_of(each).get(device, 0)) for each in self._spare()]
            for item, freed_bytes in (each for each in yields if each[1]):
                if (before := await file_work.run(spare_room.free_bytes, path)) >= free_bytes:
                    break
                if await self._let_go(
                    item, "KEPT_YIELDED", why, is_current=is_current, needs_place=True
                ):
                    await _await_free(path, before + freed_bytes // 2)
            await self._publish()

    def _is_expired(self, item: Item, keep_s: float) -> bool:
        """Return whether a replica has been kept for `[cluster] keep_deleted`.

        Count by the monotonic clock, so that a wall clock that jumps erases nothing.
        """
        kept, now_s = item.kept, time.monotonic()
        # A retired replica gets the whole time again when its volume is deleted. So does one that
        # has stayed for an undeleted volume, because that volume may be undeleted once more.
        entry = self._catalogue.volumes.get(kept.entry_id)
        deleted_s = rules.last_deletion_s(kept, self._catalogue)
        key = kept.id, entry is not None and entry.is_deleted, deleted_s
        if key not in self._since_s:
            began_s = max(kept.since_s, deleted_s)
            left_s = keep_s
            if began_s < self._started_time_s:
                left_s = rules.time_left_s(time.time() - began_s, keep_s)
            self._since_s[key] = now_s - (keep_s - left_s)
        return now_s - self._since_s[key] >= keep_s

    async def tend(self) -> None:
        """Keep the list current, and erase what is due. It never returns."""
        while True:
            self._woken.clear()
            with contextlib.suppress(OSError, ReplError):  # the disk may be back at the next look
                async with self._turn:
                    await file_work.run(door.resume, self._state_dir)
                    await self._scan()
                await self._judge_all()
            await self._publish()
            pause_s = BLOCKING_PAUSE_S if self._blocking & self._yielding else SCAN_PAUSE_S
            await set_within(self._woken, min(pause_s, self._keep_s or math.inf))

    async def _blocked_by(self, item: Item) -> VolumeEntry | None:
        """Return an undeleted volume whose new replica waits for an item's space."""
        for heir in decision.dependents(item.kept, self._catalogue):
            if await self._is_in_the_way(item, heir):
                return heir
        return None

    async def _judge_all(self) -> None:
        if not self._items:
            return
        keep_s = self._keep_s
        # A reload records its grace before it lowers the time.
        waiting = await file_work.run(grace.load, self._state_dir, grace.WASTEBASKET)
        surplus = self._spare()[: max(0, len(self._items) - rules.KEPT_MAX)]
        for item in list(self._items.values()):
            kept, code, why = item.kept, "KEPT_ERASED", ""
            if kept.worth is Worth.MISSING:
                continue
            blocked = await self._blocked_by(item)
            if blocked is None:
                self._blocking.discard(kept.id)
            if rules.is_purged(kept, self._catalogue):
                why = "an operator has purged it"
            elif rules.is_needless(kept, self._catalogue):
                why = "its creation was undone"
            elif blocked is not None:
                code, why = "KEPT_YIELDED", f"{blocked.name} needs the space"
            elif self._is_expired(item, keep_s) and not waiting.covers(
                kept.since_s, grace.Moment.now()
            ):
                why = "its time has run out"
            elif item in surplus:
                code, why = "KEPT_YIELDED", f"a node keeps at most {rules.KEPT_MAX}"
            if time.monotonic() - self._proven_s.get(kept.id, -math.inf) > PROOF_SHOWN_S:
                warrant = await self._warrant_for(item, is_current=True, needs_place=False)
                if isinstance(warrant, HealthProof):
                    await self._renew_ancestry(kept, warrant)
            if why and self._is_given_up(item):
                needs_place = blocked is not None
                is_current = await self._catch_up(needs_place=needs_place)
                async with self._turn:
                    if kept.id in self._items:
                        await self._let_go(
                            item, code, why, is_current=is_current, needs_place=needs_place
                        )


def _lacks_space(backing: str, needed_bytes: Mapping[int, int]) -> bool:
    """Return whether a file is yet to be made, and its filesystem has less free than it needs.

    needed_bytes: by the device number of each filesystem.
    """
    folder = os.path.dirname(backing)
    if os.path.lexists(backing) or not os.path.isdir(folder):
        return False
    return spare_room.free_bytes(folder) < needed_bytes.get(os.stat(folder).st_dev, 0)


def _way_to_read(kept: Kept) -> str:
    """Return how to get at the data, the snapshots and the undo versions of a copy that stays."""
    if not kept.worth.is_usable:
        return "copy what you need from it"
    words = f"{kept.name} --id {kept.id:016x} --as NAME --lose-data"
    return f"to look at it:  replctl undelete {words}"


def _unusable(error: OSError) -> ReplError:
    return Refused(f"{error.filename}:", str(error.strerror), code="BACKING_UNREADABLE")


async def _await_free(path: str, free_bytes: int) -> None:
    until_s = time.monotonic() + FREEING_S
    while await file_work.run(spare_room.free_bytes, path) < free_bytes:
        if time.monotonic() > until_s:
            return
        await asyncio.sleep(0.05)
