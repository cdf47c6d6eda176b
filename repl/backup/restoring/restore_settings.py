"""Give restored volumes the settings that their backups carry, and say which they lack."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Final

from repl.api import cluster_commands as commands
from repl.api import orders
from repl.api.client import Client
from repl.api.groups import fork_of
from repl.api.status import read_volume
from repl.backup.history import carried
from repl.backup.history.census import Census
from repl.backup.observer import Observer
from repl.backup.restoring import enabling, instants, labels
from repl.backup.restoring.enabling import Obstacle
from repl.backup.restoring.volume_restore import VolumeRestore
from repl.backup.store.manifest import Manifest
from repl.backup.store.store import Store
from repl.config.diff import EFFECTS, Effect
from repl.config.redaction import REMOVED
from repl.messages.errors import DaemonUnreachable, Refused, ReplError
from repl.messages.steps import Advice, Step, Steps

_NO_SECRET: Final = "a backup carries no password, and no argument of a program"
_FILL_IN: Final = f"write the missing text in place of each {REMOVED}, and run"
_CHANGED: Final = "its settings were changed while the command ran"
_THIRD_REPLICA: Final = "replicas=3"

Entry = dict[str, Any]


@dataclass(frozen=True, slots=True)
class _Offer:
    """The settings of one volume that need the operator's consent."""

    volume: VolumeRestore
    #: The services that it has, and those that it lacks.
    present: list[Any]
    lacking: list[Any]
    #: The programs and the schedule, as words. Each group is enabled whole or not at all.
    groups: list[list[str]]
    #: The results of `fork_of` and of `_chosen_settings` at the end of its restore.
    fork: str
    settings: dict[str, Any]

    @property
    def words(self) -> list[str]:
        return _active_words(self.present, self.lacking, self.groups)

    @property
    def schedule(self) -> list[str]:
        return next((each for each in self.groups if each[0].startswith("backup=")), [])


def _active_words(present: list[Any], lacking: list[Any], groups: list[list[str]]) -> list[str]:
    services = [_start_word(present, lacking)] if lacking else []
    return services + [word for group in groups for word in group]


def _start_word(present: list[Any], added: list[Any]) -> str:
    return carried.word("start", added, "+=" if present else "=")


def _chosen_settings(entry: Entry) -> dict[str, Any]:
    """Return the settings that only an operator changes. A trial or a move can change the rest."""
    return {k: v for k, v in entry.get("settings", {}).items() if k not in ("start", "prefer")}


class SettingsRestore:
    """The settings' part of one run. Each method raises ReplError if the daemon is lost.

    can_mark: the daemon records from which backup a volume's settings come.
    """

    def __init__(self, client: Client, store: Store, observer: Observer, *, can_mark: bool) -> None:
        self._can_mark = can_mark
        self._client = client
        self._store = store
        self._observer = observer
        self._offers: list[_Offer] = []
        self._lacking_third: list[VolumeRestore] = []

    def begin(self, volume: VolumeRestore) -> None:
        """Mark a blank volume, so that a repeated run may add the settings that it lacks."""
        if not self._can_mark or volume.backup is None:
            return
        if error := self._refusal(volume, [], settings_from=volume.backup.id):
            raise error

    def settle(self, volume: VolumeRestore, entry: Entry, census: Census) -> None:
        """Set the plain keys that a volume with its data lacks, and keep the others for `offer`."""
        backup = volume.backup
        if backup is None or "settings" not in entry:
            return
        volume.entry_id = entry.get("id") or ""
        fork = self._fork_of(volume)
        if not backup.position:
            volume.notes.append("its backup is of release 0.3, and carries no settings.")
        volume.has_pvc = bool(entry.get("pvc")) or self._give_pvc(volume, backup.pvc)
        if backup.owner and not entry.get("owner"):
            self._give_owner(volume, backup, labels.rivals(census, volume.name, backup))
        if backup.replicas > len(entry["nodes"]):
            self._lacking_third.append(volume)
        lacking = {k: v for k, v in backup.settings.items() if k not in entry["settings"]}
        for key, value in carried.plain(lacking).items():
            if key == "prefer" and value not in entry["nodes"]:
                volume.notes.append(f"it no longer prefers {value}, which has no replica.")
            elif EFFECTS.get(f"volumes.*.{key}") is Effect.VOLUME:
                _leave_for_restart(volume, key, value)
            else:
                self._set(volume, [carried.word(key, value)])
        present = enabling.services_in(entry["settings"])
        services = enabling.lacking(enabling.services_in(backup.settings), present)
        settings = _chosen_settings(self._entry_of(volume))
        groups = carried.active_groups(lacking)
        self._offers.append(_Offer(volume, present, services, groups, fork, settings))

    def _entry_of(self, volume: VolumeRestore) -> Entry:
        """Return the volume's present entry, or {} if it no longer has its name."""
        listed = orders.request(self._client, commands.ClusterList())["volumes"]
        named = (each for each in listed if each["name"] == volume.name)
        return next((each for each in named if each["id"] == volume.entry_id), {})

    def _fork_of(self, volume: VolumeRestore) -> str:
        """Return the result of `fork_of`, or "" if no node tells it."""
        try:
            return fork_of(read_volume(self._client.volume(volume.name)))
        except DaemonUnreachable:
            raise
        except ReplError:
            return ""

    def _why_outdated(self, offer: _Offer) -> str:
        """Return why an offer no longer fits its volume or one that it mounts, or ""."""
        assert offer.volume.backup is not None
        names = [offer.volume.name, *carried.mounted(offer.volume.backup.settings)]
        for each in self._offers:
            name = each.volume.name
            if name in names and not self._entry_of(each.volume):
                return f"the restored {name} was renamed or deleted while the command ran"
            if name in names and self._fork_of(each.volume) != each.fork:
                return f"the data of {name} may have been replaced while the command ran"
        entry = self._entry_of(offer.volume)
        services = enabling.services_in(entry.get("settings", {}))
        if (services, _chosen_settings(entry)) != (offer.present, offer.settings):
            return _CHANGED
        return ""

    def _withdraw(self, offer: _Offer) -> bool:
        """Give a volume nothing more if its offer is outdated. Return whether that is so."""
        volume = offer.volume
        third = [_THIRD_REPLICA] if volume in self._lacking_third else []
        if not (words := offer.words + third) or not (why := self._why_outdated(offer)):
            return False
        if third:
            self._lacking_third.remove(volume)
        _leave_changed(volume, words, why)
        return True

    def _give_pvc(self, volume: VolumeRestore, pvc: str) -> bool:
        """Record the claim. It follows the data, so that no pod is given a blank volume."""
        if pvc and (error := self._refusal(volume, [], pvc=pvc)):
            what = f"The claim of {volume.name} is not recorded."
            _fail(volume, [], Refused(what, _cause(error), error.advice, code=error.code))
            return False
        return bool(pvc)

    def _give_owner(
        self, volume: VolumeRestore, backup: Manifest, rivals: dict[str, Manifest]
    ) -> None:
        """Record the owner's label. It follows the data, so that no guest gets a blank disk."""
        what = f"The owner's label of {volume.name} is not recorded."
        if rivals:
            listed = orders.request(self._client, commands.ClusterList())["volumes"]
            holder = next((it["name"] for it in listed if it.get("owner") == backup.owner), "")
            _fail(volume, [], _contested(what, volume.name, backup, rivals, holder))
        elif error := self._refusal(volume, [], owner=backup.owner):
            _fail(volume, [], Refused(what, _cause(error), error.advice, code=error.code))

    def _refusal(self, volume: VolumeRestore, words: list[str], **more: str) -> ReplError | None:
        name = volume.name
        arguments = {"name": name, "settings": "\n".join(words), **more}
        # The other volumes and the prompt can take hours, in which the name may pass on.
        if volume.entry_id and self._can_mark:
            arguments["id"] = volume.entry_id
        # A request without a change keeps the mark anyway, and with it would not wait for a trial.
        if self._can_mark and volume.backup is not None and (words or more):
            arguments["settings_from"] = volume.backup.id
        try:
            with self._observer.waiting(name) as show:
                orders.order(
                    self._client, commands.ClusterSet, name, None, False, show, **arguments
                )
        except DaemonUnreachable:
            raise
        except ReplError as error:
            return error
        return None

    def _set(self, volume: VolumeRestore, words: list[str]) -> None:
        """Add keys that the volume lacks. None replaces one that an operator has set meanwhile."""
        # The request before this one may have waited for a service or for a node.
        present = self._entry_of(volume).get("settings", {})
        if any(each.partition("=")[0] in present for each in words):
            _leave_changed(volume, words, _CHANGED)
        elif error := self._refusal(volume, words):
            _fail(volume, words, _refused(volume, "a setting", words, error))

    def offer(self, volumes: list[VolumeRestore], agrees: Callable[[list[str]], bool]) -> None:
        """Enable the services, programs and schedules, if the operator `agrees` to their list."""
        self._offers = [self._after_trial(each) for each in self._offers]
        # A program could make more of the damage of a salvaged volume.
        whole = [each for each in self._offers if not each.volume.is_salvaged]
        shown = [f"{each.volume.name}: {word}" for each in whole for word in each.words]
        is_agreed = bool(shown) and agrees(shown)
        running = self._services_by_volume()
        claims = self._claims(volumes, running)
        for each in self._offers:
            is_wanted = is_agreed and not each.volume.is_salvaged
            if each.lacking and (why := instants.why_apart(each.volume, volumes)):
                restores = instants.steps_to_fit(self._store, each.volume, volumes)
                _leave_apart(each.volume, each.words, why, restores)
                continue
            # The other volumes and the prompt can take hours, in which an operator may step in.
            if self._withdraw(each):
                continue
            held_back = self._offer_services(each, claims, running, is_wanted)
            for group in each.groups:
                if group != held_back:
                    self._offer_group(each.volume, group, is_wanted)
        for volume in (each for each in volumes if each.was_in_service and each.declined):
            if why := instants.why_apart(volume, volumes):
                words, volume.off, volume.declined = volume.declined, [], []
                _leave_apart(volume, words, why, [])

    def add_third_replicas(self) -> None:
        """Give a third replica to each volume whose backup had one, or say why that is refused."""
        words = [_THIRD_REPLICA]
        for volume in self._lacking_third:
            if error := self._refusal(volume, words):
                _fail(volume, words, _refused(volume, "its third replica", words, error))

    def _services_by_volume(self) -> dict[str, list[Any]]:
        listed = orders.request(self._client, commands.ClusterList())["volumes"]
        return {each["name"]: enabling.services_in(each.get("settings", {})) for each in listed}

    def _after_trial(self, offer: _Offer) -> _Offer:
        """Return the offer as it is once the cluster has tried the volume's present services.

        An interrupted run may have added one that is still starting, and is removed if it fails.
        """
        volume = offer.volume
        if not offer.present or volume.backup is None:
            return offer
        self._refusal(volume, [])  # a request that changes nothing waits all the same
        present = self._services_by_volume().get(volume.name, offer.present)
        lacking = enabling.lacking(enabling.services_in(volume.backup.settings), present)
        return replace(offer, present=present, lacking=lacking)

    def _claims(
        self, volumes: list[VolumeRestore], running: dict[str, list[Any]]
    ) -> dict[str, list[Any]]:
        """Return the services that each volume has or is to get, also one that has failed."""
        claims = {name: list(services) for name, services in running.items()}
        for each in self._offers:
            claims.setdefault(each.volume.name, []).extend(each.lacking)
        for volume in (each for each in volumes if each.error):
            for backup in [volume.backup] if volume.backup else volume.candidates:
                claims.setdefault(volume.name, []).extend(enabling.services_in(backup.settings))
        return claims

    def _offer_services(
        self,
        offer: _Offer,
        claims: dict[str, list[Any]],
        running: dict[str, list[Any]],
        is_wanted: bool,
    ) -> list[str]:
        """Enable the services, or name them. Return the schedule if it must wait for them."""
        volume = offer.volume
        usable, obstacle = enabling.usable(volume.name, offer.lacking, claims)
        added, error = self._start(volume, usable if is_wanted else [])
        rest = offer.lacking[len(added) :]
        if not rest:
            return []
        present = offer.present + added
        unusable = rest if is_wanted else offer.lacking[len(usable) :]
        # A backup without the mounted volumes would replace the last whole set as the latest.
        schedule = offer.schedule if carried.mounted({"start": unusable}) else []
        words = [_start_word(present, rest), *schedule]
        volume.off += words
        volume.is_incomplete |= is_wanted
        if usable and not is_wanted:
            volume.declined.append(_start_word(present, usable))
        if error is not None:
            volume.problems.append(_refused(volume, enabling.name_of(rest[0]), words, error))
        elif obstacle is not None:
            volume.problems.append(_obstructed(volume, words, obstacle, running))
        return schedule

    def _start(
        self, volume: VolumeRestore, services: list[Any]
    ) -> tuple[list[Any], ReplError | None]:
        """Add services until one is refused. Return those that were added, and the refusal."""
        for position, service in enumerate(services):
            if error := self._refusal(volume, [carried.word("start", [service], "+=")]):
                return services[:position], error
        return services, None

    def _offer_group(self, volume: VolumeRestore, words: list[str], is_wanted: bool) -> None:
        if carried.lacks_secret(words):
            keys = " and ".join(each.partition("=")[0] for each in words)
            volume.off += words
            volume.is_incomplete |= is_wanted
            volume.problems.append(_lack(volume, keys, _NO_SECRET, _to_run(volume, words)))
        elif is_wanted:
            self._set(volume, words)
        else:
            volume.off += words
            volume.declined += words


def leave_alone(volume: VolumeRestore, entry: Entry) -> None:
    """Change nothing of a volume that is in service, and name the settings that it never got."""
    volume.notes.append("it is left as it is, because it has been in service since its restore.")
    volume.was_in_service = True
    backup = volume.backup
    if backup is None or not entry.get("settings_from"):
        return  # an operator has chosen its settings
    present = enabling.services_in(entry["settings"])
    services = enabling.lacking(enabling.services_in(backup.settings), present)
    lacking = {k: v for k, v in backup.settings.items() if k not in entry["settings"]}
    words = [carried.word(key, value) for key, value in carried.plain(lacking).items()]
    words += _active_words(present, services, carried.active_groups(lacking))
    volume.off += words
    volume.declined += words


def _leave_apart(volume: VolumeRestore, words: list[str], why: str, restores: list[Step]) -> None:
    """Enable nothing of a volume whose mounted volumes may not fit it.

    Its schedule stays off too, because its backups would replace the last set as the latest.
    """
    when = "only then" if restores else "only if you know that their data fits together,"
    advice = Advice(*restores, f"{when} {_to_run(volume, words)}")
    _fail(volume, words, _lack(volume, "its services", why, advice))


def _leave_changed(volume: VolumeRestore, words: list[str], why: str) -> None:
    """Leave settings to the operator, who has changed the volume while the command ran."""
    condition = "only if you know that they still fit the volumes and their data"
    advice = f"{condition}, {_to_run(volume, words)}"
    _fail(volume, words, _lack(volume, "settings of its backup", why, advice))


def _fail(volume: VolumeRestore, words: list[str], problem: ReplError) -> None:
    volume.off += words
    volume.problems.append(problem)
    volume.is_incomplete = True


def _contested(
    what: str, name: str, backup: Manifest, rivals: dict[str, Manifest], holder: str
) -> Refused:
    """Return why a label is left to the operator. `holder` has it now, or is empty."""
    claims = ", ".join(f"{other} in {each.id}" for other, each in {name: backup, **rivals}.items())
    why = (
        f"several volumes have {backup.owner} in their backups ({claims}), and the store does not "
        "prove which had it last. Usually that is the one with the later backup"
    )
    command = shlex.join(["replctl", "set", name, "--owner", backup.owner])
    if holder:
        why = f"{holder} has the label {backup.owner}"
        command = f"{shlex.join(['replctl', 'set', holder, '--owner', ''])} && {command}"
    step = f"only if {name} is to have it:  {command}"
    return Refused(what, why, step, code="SETTING_NOT_RESTORED")


def _leave_for_restart(volume: VolumeRestore, key: str, value: Any) -> None:
    """Leave a key to the operator that would wait for the volume's next start.

    Set now, it would take effect at an unplanned moment.
    """
    words = [carried.word(key, value)]
    why = f"{volume.name} was created without it, and it takes effect only when the volume starts"
    step: Steps = (
        f"set it, and restart the volume as this command says:  {volume.set_command(words)}"
    )
    if key == "snapshot_dir":
        step = Advice(
            Step(f"make the directory {value}", where="each of its nodes"),
            Advice(step).after("then"),
        )
    _fail(volume, words, _lack(volume, key, why, step))


def _lack(volume: VolumeRestore, subject: str, why: str, step: Steps) -> Refused:
    return Refused(f"{volume.name} lacks {subject}.", why, step, code="SETTING_NOT_RESTORED")


def _cause(error: ReplError) -> str:
    return f"{error.what} {' '.join(error.why.split())}  [{error.code}]"


def _to_run(volume: VolumeRestore, words: list[str], first: str = "") -> str:
    """Return the advice that sets these words. `first` is a command that must precede it."""
    lead = _FILL_IN if carried.lacks_secret(words) else "run"
    return f"{lead}:  {' && '.join(filter(None, [first, volume.set_command(words)]))}"


def _refused(volume: VolumeRestore, subject: str, words: list[str], error: ReplError) -> Refused:
    return _lack(volume, subject, _cause(error), f"correct that. Then {_to_run(volume, words)}")


def _obstructed(
    volume: VolumeRestore, words: list[str], obstacle: Obstacle, running: dict[str, list[Any]]
) -> Refused:
    name = enabling.name_of(obstacle.service)
    subject = f"{name}, and any service after it"
    if not obstacle.rival:
        return _lack(volume, subject, _NO_SECRET, _to_run(volume, words))
    rival = obstacle.rival
    why = f"{rival} claims it too, and the store does not tell which of them had it last"
    release = ""
    held = running.get(rival, [])
    for position, each in enumerate(held):
        if enabling.is_same_resource(each, obstacle.service):
            why = f"{rival} has it"
            removal = carried.word("start", list(map(enabling.name_of, held[position:])), "-=")
            release = shlex.join(["replctl", "set", rival, removal])
    step = f"only if {volume.name} is to have it, {_to_run(volume, words, release)}"
    return _lack(volume, subject, why, step)
