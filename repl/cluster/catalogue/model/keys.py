"""A volume's settings in the catalogue: editing them, checking them, and using them on a node.

They are the keys of a `[volumes.NAME]` table, and are read by the same code.
"""

from __future__ import annotations

import contextlib
import copy
import os
import re
import tomllib
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any, Final

from repl.cluster.catalogue.model.entries import VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView, NodeReport
from repl.config.cluster import replica_count
from repl.config.files import FileContents
from repl.config.key_index import PLACED_KEYS, settable_keys
from repl.config.redaction import REMOVED, with_secrets
from repl.config.schema import KeyPosition, Table
from repl.config.services import check_services
from repl.config.settings import VolumeSettings, check_read_check
from repl.messages import units
from repl.messages.errors import UsageError
from repl.messages.settings import unknown_key

Keys = Mapping[str, Any]

#: The key that an entry has as the number of its replicas.
REPLICAS: Final = "replicas"
_LISTS: Final = ("start", "clients", "snapshot_before", "snapshot_after")
#: The keys that release 0.4 ignores, and what a node of that release does instead.
_NEW_IN_0_5: Final = {
    "resync_priority": "a resync from there always gives priority to clients",
    "lane": "all requests there take the Python path",
    "iops_limit": "requests are not limited while the primary is there",
    "bandwidth_limit": "requests are not limited while the primary is there",
}
#: The same for release 0.5.
_NEW_IN_0_6: Final = {"read_check": "reads are not checked while the primary is there"}
_SETTABLE: Final = [each.name for each in settable_keys()]
_TABLE: Final = Table.of(VolumeSettings)
#: The keys whose value is a duration.
_DURATION: Final = re.compile(r"every|\w+_s")
_CHANGE: Final = re.compile(r"([\w-]+?(?:\.[\w-]+?){0,2})([+-]?=)(.*)", re.DOTALL)


def edited(name: str, keys: Keys, changes: Iterable[str]) -> dict[str, Any]:
    """Apply KEY=VALUE, KEY+=VALUE and KEY-=VALUE. KEY= removes a key. Raises UsageError.

    `replicas` is left out: see `replicas_in`. A value may be one that `replctl get` has printed
    for `keys`, without its secrets.
    """
    result = copy.deepcopy(dict(keys))
    for change in changes:
        if (match := _CHANGE.fullmatch(change)) is None:
            raise _usage(name, f"{change!r} is not KEY=VALUE, KEY+=VALUE or KEY-=VALUE")
        path, sign, text = match[1].split("."), match[2], match[3]
        if path[0] in PLACED_KEYS:
            advice = PLACED_KEYS[path[0]].format(name=name)
            raise UsageError(f"{path[0]} cannot be set.", "it has a command of its own", advice)
        _require_known(name, match[1], keys)
        if sign != "=" and (match[1] not in _LISTS or not text):
            raise _usage(name, f"{sign} needs a value, and one of the lists {', '.join(_LISTS)}")
        if match[1] == REPLICAS:
            continue
        value = _value(text, is_list=path[0] in _LISTS)
        if REMOVED in text:
            value = with_secrets(match[1], value, keys)
        if sign != "-=" and REMOVED in str(value):
            raise UsageError(
                f"The settings of {name} cannot be used.",
                f"{match[1]} contains {REMOVED}, which stands for a secret that was left out",
                f"write the real text in place of each {REMOVED}, and repeat the command",
            )
        _change(result, path, sign, value)
    _respell_durations(result)
    return result


def _require_known(name: str, key: str, keys: Keys) -> None:
    """Raise UsageError for a key that this release does not know, unless the volume has it.

    A newer release may have set such a key, and it must be possible to remove it.
    """
    path = f"{key}."
    if any(path.startswith(f"{each}.") or each.startswith(path) for each in _SETTABLE):
        return
    table: Any = keys
    for part in key.split("."):
        table = table.get(part) if isinstance(table, Mapping) else None
    if table is None:
        raise _usage(name, *unknown_key(key, _SETTABLE))


def replicas_in(name: str, changes: Iterable[str], default: int) -> int | None:
    """Return the number of replicas that the changes ask for, or None. Raises UsageError.

    default: the number for which `replicas=` without a value asks.
    """
    count = None
    for change in changes:
        key, sign, text = change.partition("=")
        if key != REPLICAS or not sign:
            continue
        try:
            count = replica_count(_value(text, is_list=False)) if text else default
        except ValueError as problem:
            raise _usage(name, f"{REPLICAS}: {problem}") from None
    return count


def of_table(table: Keys) -> dict[str, Any]:
    """Return the keys that an import takes from a volume's table in the files."""
    result = {key: copy.deepcopy(value) for key, value in table.items() if key not in PLACED_KEYS}
    _respell_durations(result)
    return result


def _respell_durations(table: dict[str, Any] | list[Any]) -> None:
    """Write "1w" or "5min" in the units that a node of release 0.3 reads too."""
    for key, value in table.items() if isinstance(table, dict) else enumerate(table):
        if isinstance(value, dict | list):
            _respell_durations(value)
        elif isinstance(table, dict) and isinstance(value, str) and _DURATION.fullmatch(str(key)):
            text = "".join(value.split())
            if not set(re.findall("[A-Za-z]+", text)) <= units.DURATION_UNITS_MS.keys():
                with contextlib.suppress(units.UnitInvalid):  # `check` reports it
                    table[str(key)] = units.format_duration(units.parse_duration(text))


def idle_removals(volume: VolumeEntry, changes: Iterable[str]) -> list[str]:
    """Return a note for each KEY-=VALUE that names no entry of the list."""
    return [
        f"{match[1]} has no entry {match[3]}. To see them all:  replctl get {volume.name}"
        for change in changes
        if (match := _CHANGE.fullmatch(change)) and match[2] == "-="
        if edited(volume.name, volume.settings, [change]) == volume.settings
    ]


def notes_on_access(old: VolumeEntry, new: VolumeEntry) -> list[str]:
    """Return a warning if a change has emptied `clients`, which lifts the restriction."""
    if not old.settings.get("clients") or new.settings.get("clients"):
        return []
    return [
        f"Warning: clients is empty now, so {new.name} admits every client. To admit none, give a "
        f"name that no certificate has:  replctl set {new.name} clients=nobody"
    ]


def notes_on_old_nodes(view: ClusterView, volume: VolumeEntry) -> list[str]:
    """Return a note for each key of the volume that one of its nodes does not know yet.

    An older release runs such a volume, and keeps the key when it writes the entry.
    """
    nodes = [each.node for each in volume.placed]
    releases = (
        ("0.5", view.older_than_0_5(nodes), _NEW_IN_0_5),
        ("0.6", view.lacking_read_checks(nodes), _NEW_IN_0_6),
    )
    return [
        f"{key} needs release {release} on {' and '.join(old)}. Until the upgrade, {meanwhile}, "
        f"and `replctl set {volume.name}` works only on upgraded nodes."
        for release, old, new_keys in releases
        for key, meanwhile in new_keys.items()
        if old and key in volume.settings
    ]


def _value(text: str, *, is_list: bool) -> Any:
    """Read a number, a flag, a list or a table as TOML does. Anything else is text."""
    if not text:
        return None
    try:
        (value,) = tomllib.loads(f"value = {text}").values()
    except (ValueError, RecursionError):
        value = text
    is_plain = isinstance(value, (list, dict, str) if is_list else (list, dict, str, int, float))
    value = value if is_plain else text
    return [value] if is_list and not isinstance(value, list) else value


def _change(table: dict[str, Any], path: list[str], sign: str, value: Any) -> None:
    key = path[0]
    if len(path) > 1:
        inner = table[key] if isinstance(table.get(key), dict) else {}
        _change(inner, path[1:], sign, value)
        value = inner
    elif sign != "=":
        old = table.get(key, [])
        old, names = old if isinstance(old, list) else [old], [name_of(each) for each in value]
        if sign == "-=":
            value = [each for each in old if name_of(each) not in names]
        else:  # an entry that is there keeps its place
            new = dict(zip(names, value, strict=True))
            value = [new.pop(name_of(each), each) for each in old] + list(new.values())
    if value in (None, [], {}):
        table.pop(key, None)
    else:
        table[key] = value


def name_of(item: Any) -> str:
    """Return what `KEY-=` calls an entry of a list."""
    return str(item.get("service") if isinstance(item, dict) else item)


def _usage(name: str, why: str, advice: str = "") -> UsageError:
    return UsageError(
        f"The settings of {name} cannot be used.", why, advice or "replctl set --help"
    )


def _parsed(name: str, keys: Keys, contents: FileContents) -> VolumeSettings:
    table = {**keys, "backing": "/", "peers": []}
    settings: VolumeSettings = _TABLE.parse(
        table, KeyPosition(contents, ("volumes", name)), name=name
    )
    return settings


def parsed(volume: VolumeEntry) -> VolumeSettings:
    """Return the settings of a volume, without its placement."""
    return _parsed(volume.name, volume.settings, FileContents("/"))


def services_of(volume: VolumeEntry) -> list[Any]:
    """Return the entries of `start` as the settings have them."""
    found = volume.settings.get("start", [])
    return found if isinstance(found, list) else [found]


def with_services(volume: VolumeEntry, services: Iterable[Any]) -> VolumeEntry:
    """Return the entry with another `start` list."""
    settings = {**volume.settings, "start": list(services)}
    return replace(volume, settings={k: v for k, v in settings.items() if v != []})


def check(volume: VolumeEntry, others: Iterable[VolumeEntry]) -> None:
    """Raise UsageError unless the settings are valid, and its services are in no other's way."""
    contents = FileContents("")
    settings, path = _parsed(volume.name, volume.settings, contents), ("volumes", volume.name)
    if settings.prefer not in ("", *volume.nodes):
        contents.report((*path, "prefer"), f"must be one of its nodes: {', '.join(volume.nodes)}")
    if settings.alone == "ask":
        contents.report((*path, "alone"), '"ask" needs an operator, but etcd decides')
    if settings.backup is not None and settings.snapshot_bytes_max == 0:
        contents.report((*path, "backup"), "needs a snapshot, but snapshot_size is 0")
    check_read_check(settings, contents)
    if not os.path.isabs(str(volume.settings.get("snapshot_dir", "/"))):
        contents.report((*path, "snapshot_dir"), "must be an absolute path")
    # Any two volumes may come to share a node.
    lists = {
        each.name: _parsed(each.name, {"start": each.settings["start"]}, FileContents("")).start
        for each in (others if settings.start else ())
        if each.id != volume.id and "start" in each.settings
    }
    check_services(lists | {volume.name: settings.start}, contents)
    prefix = f": volumes.{volume.name}."
    if own := [line.removeprefix(prefix) for line in contents.problems if line.startswith(prefix)]:
        key = own[0].partition(":")[0]
        advice = f"replctl explain {key}" if key in _SETTABLE else ""
        raise _usage(volume.name, "\n".join(own), advice)
    if other := [line for line in contents.problems if not line.startswith(": volumes.")]:
        raise _usage(volume.name, "\n".join(other))


def needs_device(volume: VolumeEntry) -> bool:
    """Return whether a service attaches the volume on its primary."""
    return any(each.attaches_own_volume for each in parsed(volume).start)


def refused_by(node: NodeReport, name: str, keys: Keys) -> dict[str, str]:
    """Return the keys that a node does not accept, each with the reason.

    Whoever can write to etcd could otherwise run any program as root on every node.
    """
    refused = {}
    if (folder := keys.get("snapshot_dir")) and node.is_overcommitted_at(str(folder)):
        refused["snapshot_dir"] = (
            f"{folder} is on an over-committed filesystem, where snapshots would be deleted "
            "when that fills up"
        )
    if not keys.keys() & {*_LISTS, "backup"}:
        return refused
    settings = _parsed(name, keys, FileContents(""))
    programs = [("start", each.words[0]) for each in settings.start if each.kind == "command"]
    programs += [("snapshot_before", each) for each in settings.snapshot_before[:1]]
    programs += [("snapshot_after", each) for each in settings.snapshot_after[:1]]
    folder = os.path.normpath(node.commands) + "/"
    for key, program in programs:
        if not (
            node.commands and program == os.path.normpath(program) and program.startswith(folder)
        ):
            refused[key] = f"{program} is not in its [cluster] commands ({node.commands or 'none'})"
    if settings.backup is not None and settings.backup.store not in node.stores:
        refused["backup"] = f"it has no [stores.{settings.backup.store}] table"
    return refused


def _others_of(node: str, volume: VolumeEntry) -> tuple[str, ...]:
    """Return the nodes that a replica is to replicate with; () if the volume is a pair.

    The first two replicas list each other first, which makes them the members of a new volume.
    """
    if not volume.has_three:
        return ()
    move = volume.move
    if move is not None and node == move.newcomer.node:
        return volume.nodes_without(move.leaving)
    others = volume.nodes_without(node)
    if volume.excluded not in others:
        return others
    staying = tuple(each for each in others if each != volume.excluded)
    return staying if move is None else (*staying, move.newcomer.node)


def _formers_of(node: str, volume: VolumeEntry, others: tuple[str, ...]) -> tuple[str, ...]:
    """Return the entry's further nodes, any of which may still be the replica's peer."""
    return tuple(sorted(set(volume.named_nodes) - {node, *others}))


def _unlinked_of(node: str, volume: VolumeEntry, others: tuple[str, ...]) -> str:
    """Return the node whose replica the entry places, and this one does not replicate with."""
    return next((each.node for each in volume.placed if each.node not in (node, *others)), "")


def settings_on(node: str, volume: VolumeEntry, *, may_create: bool) -> VolumeSettings:
    """Return the settings with which a node that has a replica runs the volume."""
    replica, move = volume.replica_on(node), volume.move
    assert replica is not None
    settings = parsed(volume)
    others = _others_of(node, volume)
    is_staying = move is not None and not others and node == volume.staying
    if others:
        peers = others[:1]
    elif move is None or is_staying:
        peers = tuple(each for each in volume.nodes if each != node)
    else:
        peers = (volume.staying,)
    if others:
        settings = replace(
            settings,
            others=others,
            formers=_formers_of(node, volume, others),
            unlinked=_unlinked_of(node, volume, others),
        )
    if volume.awaited_image:  # its restore needs snapshots, and deletes them before the end
        settings = replace(settings, snapshot_bytes_max=None)
    creation, trial = volume.creation, volume.trial
    return replace(
        settings,
        size_bytes=volume.size_bytes,
        backing=replica.backing,
        peers=peers,
        prefer=settings.prefer if settings.prefer in (node, *peers, *others) else "",
        start=() if creation else settings.start,
        backup=None if creation else settings.backup,
        former_start=None if trial is None else parsed(with_services(volume, trial.former)).start,
        entry_id=volume.id,
        # The first two replicas make the data, and a third joins them.
        may_create=may_create and volume.creation is not None and node in volume.nodes[:2],
        is_creating=creation is not None,
        is_copying=creation is not None and bool(creation.source),
        listed_s=0 if replica.is_imported else volume.born_s,
        volume_id=volume.volume_id,
        newcomer=move.newcomer.node if move and is_staying else "",
        is_replacement=bool(move and is_staying and move.is_replacement),
        is_move_cancelled=bool(move and is_staying and move.is_cancelled),
    )
