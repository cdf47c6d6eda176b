"""One run of a backup: here, on the secondary, or for the schedule."""

from __future__ import annotations

import contextlib
import json
import math
import secrets
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final

from nbdserver.linux.calls import boot_time_s
from repl.api import orders
from repl.api.client import Client
from repl.api.cluster_commands import ClusterList
from repl.api.commands import (
    BackupChecked,
    BackupExpiring,
    BackupFound,
    BackupOnPeer,
    BackupProgress,
    BackupTable,
)
from repl.api.declaration import Command
from repl.api.groups import fork_of
from repl.api.jobs import ForecastExpiry, MakeBackup
from repl.api.replicas import is_follower
from repl.api.schema import BackupRunStatus, conform
from repl.api.status import is_in_sync, read_volume
from repl.backup.access import StoreAccess, known_fates, resolve
from repl.backup.history import activations, carried, deletions, lines, renames, twins
from repl.backup.observer import Observer
from repl.backup.store.manifest import Manifest
from repl.backup.store.store import Progress, Store
from repl.backup.taking import forecast, schedule
from repl.backup.taking.create import Created, create
from repl.backup.taking.create_set import create_set
from repl.backup.taking.primary_client import reader_of
from repl.backup.taking.snapshot import (
    SnapshotSource,
    bookmarks_of,
    line_of,
    snapshots_of,
    volume_ids,
)
from repl.backup.taking.twin_check import mark_twins, require_no_doubt
from repl.backup.upkeep import retention
from repl.config.retention import Uptime, advanced, parse_history
from repl.messages.errors import Refused, ReplError, TimedOut
from repl.messages.expiry import NAMED_MAX, ExpiryStatus
from repl.messages.fates import Fate
from repl.messages.steps import Advice, Step
from repl.system.boot import boot_id

PROGRESS_PAUSE_S: Final = 1.0
POLL_PAUSE_S: Final = 0.25
#: How long the daemon may take for a short request.
TELL_S: Final = 15.0
#: How long the secondary may take to open the store.
OPEN_S: Final = 30.0
DAMAGED_TOLD_MAX: Final = 1000
#: The fields of `BackupFound` that a daemon of 0.3 takes. It refuses a request with any other.
_FOUND_IN_0_3: Final = ("location", "id", "made_at_s", "age_s", "is_new")


def back_up(
    client: Client,
    volumes: Sequence[str],
    access: StoreAccess,
    observer: Observer,
    *,
    full: bool,
    rate_bytes_per_s: int | None,
    here: bool,
    overrule: bool,
) -> dict[str, Any]:
    """Back volumes up for an operator, on the node that suits best. Raises ReplError.

    The options and the result are those of `replctl backup create`.
    """
    store = access.open(volumes[0])
    volumes = with_mounted(client, volumes)
    volume, *others = volumes
    _mark_renames(client, store, access.fates(), volumes, observer.warn)
    found, *_ = map(client.volume_here if here else client.volume, volumes)
    maker = found.get("answered_by")
    if not here and is_follower(read_volume(found)):
        maker = found["replicas"]["members"][0]  # this node's daemon passes the request on
    for each in volumes:
        mark_twins(client, store, each)
    for each in volumes if overrule else ():
        activations.overrule(store, line_of(client, each)["root"])
    with observer.running(volume) as progress:
        run = Run(client, volume, store, full, rate_bytes_per_s, progress, observer.warn)
        if others:
            # A peer of 0.5 would ignore the further volumes in a request.
            done = replace(run, others=others, is_local=here).here()
        else:
            done = _back_up_single(run, access, observer, maker, here=here)
    if overrule:
        _overrule_twins(store, done)
    return done


def _back_up_single(
    run: Run, access: StoreAccess, observer: Observer, maker: str | None, *, here: bool
) -> dict[str, Any]:
    if not here and (peer := run.better_peer()):
        try:
            return run.on_daemon(access, of_peer=True)
        except ReplError as error:
            observer.say(describe_fallback(maker or "This node", peer, error))
    return run.on_daemon(access, of_peer=False) if maker else run.here()


def _overrule_twins(store: Store, done: dict[str, Any]) -> None:
    """Make the new backups the latest, and take the warnings of the marks out of the result."""
    for each in (done, *done.get("others", ())):
        twins.overrule(store, each["line"], each["id"])
        ended = twins.describe(each["volume"])
        for reply in (done, each):
            reply["warnings"] = [it for it in reply["warnings"] if not it.startswith(ended)]


def with_mounted(client: Client, volumes: Sequence[str]) -> list[str]:
    """Add the volumes that these mount. A mounted volume is never the first. Raises ReplError."""
    mounted = [other for each in volumes for other in _mounted_by(client, each)]
    return list(dict.fromkeys([*(each for each in volumes if each not in mounted), *mounted]))


def _mounted_by(client: Client, volume: str) -> list[str]:
    if client.volume(volume).get("answered_by"):
        listed = orders.request(client, ClusterList())["volumes"]
        table: dict[str, Any] = next((each for each in listed if each["name"] == volume), {})
    else:
        table = carried.of_volume(client, volume)
    return carried.mounted(table.get("settings", {}))


def describe_fallback(maker: str, peer: str, error: ReplError) -> str:
    """Return why the peer does not make the backup. The command goes on, so this has no code."""
    if error.code == "BACKUP_KEY_FILE":
        reason = "has no usable copy of the key file"
    elif error.code == "NO_SUCH_STORE":
        reason = "does not have this store"
    else:
        reason = f"could not ({error.what.rstrip('.')}: {error.why})"
    return f"{maker} makes the backup, because {peer} {reason}."


def back_up_for_daemon(client: Client, job: MakeBackup) -> dict[str, Any]:
    """Back this node's replica up, unless the store is not the expected one. Raises ReplError."""
    uptime = _uptime_clock(job.boot)
    observer = Observer()
    access = resolve(client, job.url, job.key_file, job.credentials_file)
    store = access.open(job.volume)
    if job.callers_store_id not in (None, store.id):
        raise _other_store(store.location, "it has another id")
    if job.known_store_id not in (None, store.id):
        raise _replaced_store(store, job.volume)
    fates = access.fates()
    others = _mounted_by(client, job.volume)
    _mark_renames(client, store, fates, [job.volume, *others], observer.warn)
    require_no_doubt(client, store, job.volume)
    with observer.running(job.volume) as progress:
        rate = job.rate_bytes_per_s or None
        run = Run(client, job.volume, store, job.full, rate, progress, observer.warn, job.run)
        run = replace(run, others=others, is_local=not others, forks=job.forks)
        if not job.every_s:
            return run.here()
        earlier = parse_history(job.history).earlier
        first_name = renames.first_name(fates, job.volume)
        rules = schedule.Rules(
            job.every_s,
            job.keep,
            job.read_back_percent,
            earlier,
            job.is_from_0_4,
            first_name,
            others,
        )
        return run.take_turn(rules, job.now_s, uptime)


def _mark_renames(
    client: Client,
    store: Store,
    fates: list[Fate],
    volumes: Sequence[str],
    warn: Callable[[str], None],
) -> None:
    """Store the marks of the renames from or to these names, before a backup has one.

    A store that is too full for them takes no backup either, but its schedule must still prune.
    """
    try:
        for each in volumes:
            renames.record(store, fates, each)
            status = client.volume(each)
            # An older daemon does not tell the kind, and a blank replica has no id.
            if status.get("in_catalogue") is False and (volume_id := status.get("volume_id")):
                _mark_rename_in_files(client, store, each, volume_id, warn)
    except ReplError as error:
        if error.code != "STORE_FULL":
            raise


def _mark_rename_in_files(
    client: Client, store: Store, volume: str, volume_id: str, warn: Callable[[str], None]
) -> None:
    line, now_s = line_of(client, volume)["id"], int(time.time())
    has_left = partial(_has_left, client, volume_id)
    bookmarks = set(bookmarks_of(client, volume).values())
    if rival := renames.record_found(store, volume, volume_id, line, now_s, has_left, bookmarks):
        warn(
            f"backup {rival.id} of {rival.volume} has the id of {volume}, but this replica has no "
            f"record of it. A clone of the nodes may have made it, so {rival.volume} keeps its "
            f"own backups, and no standby of {rival.volume} follows {volume}"
        )


def _has_left(client: Client, volume_id: str, name: str) -> bool:
    """Return whether this node has no volume with both this name and this id.

    A blank one of that name will get another id, because no replica takes a neighbour's.
    """
    return volume_ids(client).get(name) != volume_id


def forecast_expiry(client: Client, job: ForecastExpiry) -> list[ExpiryStatus]:
    """Return the backups that a change would have deleted sooner. Only reads. Raises ReplError."""
    uptime = _uptime_clock(job.boot)
    access = resolve(client, job.url, job.key_file, job.credentials_file)
    store = access.open(job.volume)
    if job.known_store_id not in (None, store.id):
        raise _replaced_store(store, job.volume)
    line = line_of(client, job.volume)
    # A line without an index entry may have backups of 0.3, which the next turn would index.
    backups = retention.backups_of_line(store, job.volume, line["id"]) or [
        each for each in store.manifests(lambda _: None, job.volume) if each.line == line["id"]
    ]
    sets = retention.sets_by_proofs(store, backups, int(time.time()))
    first_name = renames.first_name(access.fates(), job.volume)
    stored = retention.load(store, retention.key_of(store, first_name, line["root"]))
    own = parse_history(job.history)
    now = uptime()
    history = advanced(stored, own.keep, now, own.earlier, own.every_s)
    ruled = sets.firsts_of(line["id"])
    groups = forecast.sooner(ruled, history, sets.uncounted, now, int(time.time()))
    for each in groups:
        if volumes := sets.volumes_of_others(each["ids"]):
            each["volumes"] = volumes
        each["ids"] = sorted(sets.members_of(each["ids"]))
        each["count"] = len(each["ids"])
    return groups


def _uptime_clock(boot: str) -> Callable[[], Uptime]:
    """Return the clock of a job that has just been given its node's settings."""
    boot = boot or boot_id() or secrets.token_hex(16)  # a daemon of 0.4 names none
    settings_read_s = math.floor(boot_time_s())
    return lambda: Uptime(boot, settings_read_s, math.ceil(boot_time_s()))


def mark_fates(client: Client, store: Store) -> None:
    """Tell a store of the deleted, undeleted and renamed volumes. Raises ReplError."""
    fates = known_fates(client)
    if any(each.former_names for each in fates):
        store.reindex()  # a rename finds the backups in the index, and release 0.3 has made none
        renames.record(store, fates)
    deletions.record(store, fates)


@dataclass(frozen=True, slots=True)
class Run:
    """Each way to run it returns the JSON of `replctl backup create`, and raises ReplError."""

    client: Client
    volume: str
    store: Store
    full: bool
    rate_bytes_per_s: int | None
    progress: Progress
    warn: Callable[[str], None]
    #: Tells this run from others in the requests to the daemon.
    name: str = field(default_factory=lambda: secrets.token_hex(8))
    #: The further volumes of a set.
    others: Sequence[str] = ()
    #: Whether only this node's replicas may be read.
    is_local: bool = True
    #: As in `MakeBackup`.
    forks: Mapping[str, str] = field(default_factory=dict)

    def here(self) -> dict[str, Any]:
        """Make the backups in this process."""
        created = self._create()
        # The daemons tell only the stores that they know by name. One of 0.4 has nothing to tell.
        with contextlib.suppress(ReplError):
            mark_fates(self.client, self.store)
        first, *others = map(self._reply, created)
        if not others:
            return first
        warnings = [warning for each in (first, *others) for warning in each["warnings"]]
        return first | {"others": others, "warnings": warnings}

    def _reply(self, done: Created) -> dict[str, Any]:
        made = done.manifest
        store = self.store
        mark_twins(self.client, store, made.volume)
        warnings = [schedule.missed(made)] if made.missed_chunks else []
        for each in list(activations.since(store, made.root_line).values())[:1]:
            warnings.append(
                f"{schedule.taken_over(made.volume, each)}. This backup is not of its data"
            )
        heads = lines.indexed_heads(store, store.index(made.volume))
        warnings += schedule.notices_of_lines(store, heads, made.line)
        return {
            **made.summary(),
            "base": done.base,
            "missed_chunks": made.missed_chunks,
            "healed_chunks": done.healed_chunks,
            "warnings": warnings,
        }

    def _create(
        self,
        compared_percent: float = 0,
        before_publishing: Callable[[], None] = lambda: None,
        *,
        every_s: int = 0,
    ) -> list[Created]:
        """`every_s` is the period of the schedule, or 0 for an operator's backup."""
        began_s = time.monotonic()
        with contextlib.ExitStack() as stack:
            readers = dict.fromkeys((self.volume, *self.others), self.client)
            for name in () if self.is_local else readers:
                readers[name] = reader_of(self.client, self.store, name)
            fields = {
                name: carried.of_volume(reader, name) | {"every_s": every_s}
                for name, reader in readers.items()
            }
            self._refuse_gaps(fields)
            progress = stack.enter_context(self._telling())
            sources = stack.enter_context(snapshots_of(self.client, readers, fields, self.warn))
            self._refuse_changed_lists(readers, fields)
            # A rollback may have come just before the snapshot, so only a later look counts.
            if self.others and every_s:
                self._refuse_misfits(readers)
            elif self.others:
                self._warn_of_misfits(readers)
            for each in sources if every_s else ():
                schedule.require_no_blank_rival(self.store, each)
            amounts: dict[SnapshotSource, tuple[int, int]] = {}

            def add_up(source: SnapshotSource, done_bytes: int, total_bytes: int) -> None:
                amounts[source] = done_bytes, total_bytes
                progress(*map(sum, zip(*amounts.values(), strict=True)))

            def write(source: SnapshotSource, before: Callable[[], None]) -> Created:
                return create(
                    self.store,
                    source,
                    full=self.full,
                    compared_percent=compared_percent,
                    restored=source.restored(),
                    rate_bytes_per_s=self.rate_bytes_per_s,
                    progress=partial(add_up, source),
                    before_publishing=before,
                )

            created = create_set(self.store, sources, write, before_publishing)
            self._tell_found(
                created[0].manifest,
                time.monotonic() - began_s,
                is_new=True,
                healed_chunks=sum(each.healed_chunks for each in created),
                missed_chunks=sum(each.missed_chunks for each in created),
            )
        return created

    def _refuse_gaps(self, fields: Mapping[str, Mapping[str, Any]]) -> None:
        """Refuse a set that lacks a volume which the settings of the replicas to read mount."""
        for name, carries in fields.items():
            for other in carried.mounted(carries.get("settings", {})):
                if other not in fields:
                    raise Refused(
                        f"{name} is not backed up.",
                        f"it also mounts {other}, which this node's catalogue did not show",
                        "repeat the command on a node that reaches etcd",
                        code="CATALOGUE_UNAVAILABLE",
                    )

    def _refuse_changed_lists(
        self, readers: Mapping[str, Client], fields: Mapping[str, Mapping[str, Any]]
    ) -> None:
        """Refuse a snapshot that other services may have written, perhaps with further volumes."""
        for name, reader in readers.items():
            before, after = fields[name], carried.of_volume(reader, name)
            if before.get("settings", {}).get("start") != after.get("settings", {}).get("start"):
                raise Refused(
                    f"{name} is not backed up.",
                    "its `start` list has changed while the snapshot was taken",
                    "repeat the command",
                    code="VOLUME_BUSY",
                )

    def _refuse_misfits(self, readers: Mapping[str, Client]) -> None:
        for name, reader in readers.items():
            if name in self.forks and self.forks[name] != _present_fork(reader, name):
                start = f"replctl services start {self.volume}"
                raise Refused(
                    f"{self.volume} is not backed up.",
                    _describe_misfit(name),
                    Step("check that they fit together, then", start),
                    code="SERVICES_WAITING",
                )

    def _warn_of_misfits(self, readers: Mapping[str, Client]) -> None:
        for name, reader in readers.items():
            accepted = reader.run(BackupTable(), name).get("accepted_fork")
            if accepted and accepted != _present_fork(reader, name):
                self.warn(f"{_describe_misfit(name)}, but this set becomes the latest")

    def take_turn(
        self, rules: schedule.Rules, now_s: int, uptime: Callable[[], Uptime]
    ) -> dict[str, Any]:
        """Do the schedule's work here. `now_s` is the leader's time."""
        run, began_s = self, time.monotonic()

        def clock() -> int:
            return now_s + int(time.monotonic() - began_s)

        def age_s(time_s: int) -> int | None:
            return max(clock() - time_s, 0) if time_s else None

        class Scheduled:
            name = run.volume
            #: The daemon counts the time down itself, so each list is told only once.
            _told: list[ExpiryStatus] | None = None

            def line(self) -> tuple[str, str]:
                found = line_of(run.client, run.volume)
                # The rules are this replica's, and another volume may have got its name by now.
                run.client.volume_here(run.volume)
                for each in (run.volume, *run.others):
                    mark_twins(run.client, run.store, each)
                return found["id"], found["root"]

            def back_up(self, compared_percent: float, before: Callable[[], None], /) -> Manifest:
                return run._create(compared_percent, before, every_s=rules.every_s)[0].manifest

            def tell(self, standing: schedule.Standing) -> None:
                newest = standing.newest
                run._tell_found(newest, clock() - newest.made_at_s if newest else 0)
                run._tell(
                    BackupChecked(
                        location=run.store.location,
                        checked_age_s=age_s(standing.checked_at_s),
                        proven_age_s=age_s(standing.proven_at_s),
                        damaged=",".join(standing.damaged[::-1][:DAMAGED_TOLD_MAX]),
                        notice="; ".join(standing.notices),
                        is_waiting=standing.is_waiting,
                    )
                )
                if standing.expiring is not None and standing.expiring is not self._told:
                    self._told = standing.expiring
                    run._tell_expiring(standing.expiring)

        schedule.take_turn(self.store, Scheduled(), rules, clock, uptime)
        return {}

    def better_peer(self) -> str:
        """Return the name of the peer if that is to make the backup, or else "".

        That is a secondary in sync. But the primary makes a new line's first backup, because a
        replica that was rebuilt lacks the bookmarks that prove the line's descent.
        """
        found, wanted = read_volume(self.client.volume(self.volume)), "secondary"
        if (line := found.get("line")) and line["parent"]:
            tags = {each.line for each in self.store.index(self.volume)}
            wanted = wanted if self.store.tag(line["id"]) in tags else "primary"
        if (replicas := found.get("replicas")) and replicas["is_follower"]:
            # The primary gets the request, so its peer is meant.
            secondaries = [each for each in replicas["members"][1:] if each in replicas["in_sync"]]
            return secondaries[0] if secondaries and wanted == "secondary" else ""
        has_primary = "primary" in (found["role"], *(peer["role"] for peer in found["peers"]))
        peers = found["peers"] if has_primary and is_in_sync(found) else []
        return peers[0]["name"] if peers and peers[0]["role"] == wanted else ""

    def on_daemon(self, access: StoreAccess, *, of_peer: bool) -> dict[str, Any]:
        """Have a daemon make the backup, with its own key and credentials.

        That is the peer's, or else that of the node which answers for the volume.
        """
        where: dict[str, Any] = {} if of_peer else {"here": True}
        order = BackupOnPeer(
            run=self.name,
            name=access.name,
            location=self.store.location,
            key_file=str(access.key_file or ""),
            credentials_file=str(access.credentials_file or ""),
            store_id=self.store.id,
            full=self.full,
            rate_bytes_per_s=self.rate_bytes_per_s or 0,
            **where,
        )
        opens_by_s, has_opened = time.monotonic() + OPEN_S, False
        try:
            while not (reply := self.client.run(order, self.volume, TELL_S))["backup"]:
                has_opened |= reply["running"] is not None
                if not has_opened and time.monotonic() > opens_by_s:
                    raise TimedOut("It cannot open the store.", f"no answer within {OPEN_S:g} s")
                if (running := conform(BackupRunStatus, reply["running"]))["total_bytes"]:
                    self.progress(running["done_bytes"], running["total_bytes"])
                time.sleep(POLL_PAUSE_S)
        finally:
            self._tell(BackupOnPeer(run=self.name, cancels=True, **where))
        done: dict[str, Any] = reply["backup"]
        if not self.store.has_backup(done["id"]):
            raise _other_store(self.store.location, f"it has put backup {done['id']} into a copy")
        return done

    @contextlib.contextmanager
    def _telling(self) -> Iterator[Progress]:
        """Tell the daemon the progress, from a thread, so that a slow store does not silence it."""
        latest, ended = BackupProgress(run=self.name), threading.Event()

        def progress(done_bytes: int, total_bytes: int) -> None:
            nonlocal latest
            latest = BackupProgress(run=self.name, done_bytes=done_bytes, total_bytes=total_bytes)
            self.progress(done_bytes, total_bytes)

        def repeat() -> None:
            self._tell(latest)
            while not ended.wait(PROGRESS_PAUSE_S):
                self._tell(latest)
            self._tell(BackupProgress(run=self.name, has_ended=True))

        thread = threading.Thread(target=repeat, daemon=True)
        thread.start()
        try:
            yield progress
        finally:
            ended.set()
            thread.join()

    def _tell_found(self, backup: Manifest | None, age_s: float, **more: Any) -> None:
        if backup is not None:
            more |= {"id": backup.id, "made_at_s": backup.made_at_s, "age_s": max(int(age_s), 0)}
            more["line"] = backup.line
        found = BackupFound(location=self.store.location, store_id=self.store.id, **more)
        try:
            self.client.run(found, self.volume, TELL_S)
        except ReplError as error:  # it must not fail the backup
            if error.code in ("USAGE", "DAEMON_TOO_OLD"):
                known = {key: value for key, value in vars(found).items() if key in _FOUND_IN_0_3}
                self._tell(BackupFound(**known))

    def _tell_expiring(self, groups: list[ExpiryStatus]) -> None:
        shortened = [each | {"ids": each["ids"][:NAMED_MAX]} for each in groups]
        self._tell(BackupExpiring(location=self.store.location, groups=json.dumps(shortened)))

    def _tell(self, command: Command) -> None:
        """Send a request whose failure must not fail the backup."""
        with contextlib.suppress(ReplError):
            self.client.run(command, self.volume, TELL_S)


def _present_fork(reader: Client, volume: str) -> str:
    return fork_of(read_volume(reader.volume(volume)))


def _describe_misfit(volume: str) -> str:
    return (
        f"{volume} was rolled back, restored or promoted by force since its service last started, "
        "so the volumes may not fit together"
    )


def _other_store(location: str, why: str) -> Refused:
    what = f"The store {location} is not the same on the two nodes."
    return Refused(what, why, "give both nodes the same store, or use --here", code="STORE_DIFFERS")


def _replaced_store(store: Store, volume: str) -> Refused:
    return Refused(
        f"The store {store.location} is not the one that has the backups of {volume}.",
        "it has another id, so its disk is not mounted, or the two nodes have different ones",
        Advice(
            Step("see what is mounted", "findmnt --real"),
            "only after replacing the store, back up by hand",
        ),
        code="STORE_DIFFERS",
    )
