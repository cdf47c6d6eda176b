"""The plan of a reload: what changes now, what waits, and what forbids the reload."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from repl.api.schema import ChangeStatus, VolumeStatus
from repl.api.status import is_stopped
from repl.config import backing_checks, diff
from repl.config.diff import Change, Effect
from repl.config.settings import Config, VolumeSettings
from repl.messages import settings
from repl.messages.errors import ConfigInvalid, Refused
from repl.messages.steps import Advice
from repl.node.supervisor.lifecycle import is_opening


@dataclass(frozen=True, slots=True)
class ReloadPlan:
    """The way from the running configuration to `wanted`."""

    wanted: Config
    #: The configuration after the reload: `wanted`, without the changes that wait.
    config: Config
    added: list[str]
    removed: list[str]
    #: The changed volumes that could not be opened. They serve no client, so they restart at once.
    reopened: list[str]
    changes: list[Change]


def make_plan(running: Config, wanted: Config, volumes: Mapping[str, VolumeStatus]) -> ReloadPlan:
    """Return the plan. Raises Refused if a change needs a restart of the daemon."""
    found = diff.changes(running, wanted)
    if blocked := [each for each in found if each.effect is Effect.DAEMON]:
        raise Refused(
            f"{', '.join(each.key for each in blocked)} cannot change while repld runs.",
            "\n".join(map(describe, blocked)),
            "undo that and reload again, or apply everything with:  systemctl restart repld",
            code="RELOAD_NEEDS_RESTART",
        )
    waiting = {each.volume for each in found if each.effect is not Effect.LIVE}
    reopened = [name for name in volumes if name in waiting and _has_failed(volumes[name])]
    config = diff.as_running(wanted, running, reopened)
    return ReloadPlan(
        wanted,
        config,
        added=[name for name in wanted.volumes if name not in running.volumes],
        removed=[name for name in running.volumes if name not in wanted.volumes],
        reopened=reopened,
        changes=[
            each
            for each in diff.changes(running, config)
            if each.effect is not Effect.GROW or each.volume in reopened
        ],
    )


def _has_failed(volume: VolumeStatus) -> bool:
    return volume["problem"] is not None and not is_stopped(volume) and not is_opening(volume)


def pending(
    running: Config, wanted: Config, volumes: Mapping[str, VolumeStatus]
) -> list[ChangeStatus]:
    """Return the changes that wait for an operator, each with its command."""
    changes = [] if running == wanted else diff.changes(running, wanted)
    found = [
        to_status(change, _restart_for(running, change))
        for change in (*changes, *diff.waiting_leases(running))
        if change.effect is Effect.VOLUME
    ]
    for name, stored_bytes, wanted_bytes in _sizes(wanted, volumes):
        if wanted_bytes > stored_bytes:
            key = ("volumes", name, "size")
            change = Change(key, Effect.GROW, str(stored_bytes), str(wanted_bytes))
            found.append(to_status(change, f"replctl volume grow {name} {wanted_bytes}"))
    return found


def rename_notes(running: Config, plan: ReloadPlan) -> Iterator[str]:
    """Yield a note for each added volume that has the backing of a removed one."""
    former = {running.volumes[name].backing: name for name in plan.removed}
    for name in plan.added:
        if old := former.get(plan.wanted.volumes[name].backing):
            yield f"{name} has the backing of {old}, so {old} is renamed and keeps its data."


def size_notes(wanted: Config, volumes: Mapping[str, VolumeStatus]) -> Iterator[str]:
    """Yield a note for each volume that is larger than the files say, as after a grow."""
    for name, stored_bytes, wanted_bytes in _sizes(wanted, volumes):
        if wanted_bytes < stored_bytes:
            yield (
                f"volumes.{name}.size is {wanted_bytes}, but {name} has {stored_bytes} bytes and "
                f"never shrinks. Write:  size = {stored_bytes}"
            )


def _sizes(wanted: Config, volumes: Mapping[str, VolumeStatus]) -> Iterator[tuple[str, int, int]]:
    """Yield each volume's name, stored size and configured size. Only an open one shows its own."""
    for name, volume in wanted.volumes.items():
        is_open = name in volumes and not volumes[name]["problem"]
        if volume.size_bytes and is_open and not volume.entry_id:
            yield name, volumes[name]["size_bytes"], volume.size_bytes


def _restart_for(config: Config, change: Change) -> str:
    """Return the command that applies a change which waits for its volume's start."""
    is_alone = not config.volumes[change.volume].peers
    is_managed = config.failover.engine == "pacemaker"
    if is_alone or is_managed or change.path[-1] in settings.REPLACE_A_REPLICA:
        return restart_here(config, change.volume)
    return settings.restart_in_turn(change.volume)


def restart_here(config: Config, volume: str) -> str:
    """Return the commands that restart one volume on this node."""
    if config.failover.engine == "pacemaker":
        return f"crm_resource --restart --resource CLONE --node {config.node.name}"
    return settings.restart(volume)


def to_status(change: Change, advice: str = "") -> ChangeStatus:
    """Return a change as the control API shows it."""
    return {
        "key": change.key,
        "volume": change.volume,
        "effect": change.effect.value,
        "old": change.old,
        "new": change.new,
        **Advice(advice).to_json(),
    }


def describe(change: Change) -> str:
    """Return a change as one line."""
    return f"{change.key}: {change.old or 'none'} -> {change.new or 'none'}"


def check_backings(running: Config, wanted: Config) -> None:
    """Raise ConfigInvalid if a new backing or `snapshot_dir` cannot be used. Blocks."""
    problems = [
        f"volumes.{name}.backing: {problem}"
        for name, volume in wanted.volumes.items()
        if name not in running.volumes or running.volumes[name].backing != volume.backing
        if (problem := _backing_problem(volume))
    ]
    problems += [
        f"volumes.{name}.snapshot_dir: {problem}"
        for name, volume in wanted.volumes.items()
        if name not in running.volumes or running.volumes[name].snapshot_dir != volume.snapshot_dir
        if (problem := backing_checks.snapshot_dir_problem(volume.snapshot_dir))
    ]
    if problems:
        raise ConfigInvalid(
            f"Cannot use the configuration {wanted.file} on this machine.",
            "\n".join(problems),
            "correct it, then:  replctl config reload",
        )


def _backing_problem(volume: VolumeSettings) -> str:
    try:
        problem = backing_checks.path_problem(volume.backing)
    except OSError as error:
        return f"{volume.backing}: {error.strerror}"
    if problem is not None:
        return f"{problem.cause}. {problem.advice}".rstrip()
    size_bytes = backing_checks.size_of(volume.backing)
    if size_bytes and size_bytes < (volume.size_bytes or 0):
        return f"{volume.backing} has {size_bytes} bytes; the volume needs {volume.size_bytes}"
    return ""
