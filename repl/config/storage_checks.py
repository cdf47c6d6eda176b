"""Check all backings and directories of a configuration on this machine, without a daemon."""

from __future__ import annotations

import itertools
import os
from dataclasses import dataclass, field

from repl.config import backing_checks
from repl.config.backing_checks import LOOKUP_TIMEOUT_S, check_each
from repl.config.backing_content import read_content
from repl.config.kinds import BLOCK_BYTES, SIZE_BYTES_MIN
from repl.config.settings import Config, VolumeSettings
from repl.system.backing_layers import Layer, layers_of, overlap

_WHILE_STALE = "Let DRBD finish its resync and check again, or adopt the other node's backing"


@dataclass(slots=True)
class _Checked:
    """What is known about one backing. An empty string means that all is well."""

    problem: str = ""
    warnings: list[str] = field(default_factory=list)
    layers: list[Layer] = field(default_factory=list)


def check_storage(found: Config) -> tuple[list[str], list[str]]:
    """Return the problems and the warnings about the backings and the state directory."""
    state_dir = found.node.state_dir
    in_ram = check_each([state_dir], lambda path: backing_checks.ram_warning("state_dir", path))
    warnings = [warning for warning in in_ram.values() if warning]
    problems = []
    backings = check_each(found.volumes, lambda name: _check_backing(found.volumes[name]))
    folders = {each.snapshot_dir for each in found.volumes.values()} - {""}
    missing = check_each(folders, backing_checks.snapshot_dir_problem)
    for name, volume in found.volumes.items():
        hung = _Checked(
            f"the filesystem of {volume.backing} did not respond in {LOOKUP_TIMEOUT_S:g} s"
        )
        checked = backings.setdefault(name, hung)
        if checked.problem:
            problems.append(f"volumes.{name}.backing: {checked.problem}")
        if problem := missing.get(volume.snapshot_dir):
            problems.append(f"volumes.{name}.snapshot_dir: {problem}")
        warnings += [f"volume {name}: {warning}" for warning in checked.warnings if warning]
    for first, second in itertools.combinations(found.volumes, 2):
        if overlap(backings[first].layers, backings[second].layers):
            problems.append(
                f"volumes.{second}.backing: {found.volumes[second].backing} overlaps "
                f"{found.volumes[first].backing}, the backing of volume {first}"
            )
    return problems, warnings


def _check_backing(volume: VolumeSettings) -> _Checked:
    path = volume.backing
    try:
        problem = backing_checks.path_problem(path)
    except PermissionError:
        return _Checked(warnings=[f"{path} was not checked: this user has no access to it"])
    if problem is not None:
        return _Checked(f"{problem.cause}. {problem.advice}".rstrip())
    size_bytes = backing_checks.size_of(path)
    needed_bytes = volume.size_bytes or SIZE_BYTES_MIN
    if size_bytes is not None and size_bytes < needed_bytes:
        return _Checked(f"{path} has {size_bytes} bytes; the volume needs {needed_bytes}")
    if not volume.size_bytes and not os.path.exists(path):
        return _Checked(f'{path} does not exist, so the volume needs a size:  size = "10G"')
    warnings = [backing_checks.ram_warning("the backing", path), backing_checks.udev_warning(path)]
    if size_bytes is not None:
        whole_bytes = size_bytes - size_bytes % BLOCK_BYTES
        warnings.append(_content_warning(volume, volume.size_bytes or whole_bytes))
    return _Checked(warnings=warnings, layers=layers_of(path))


def _content_warning(volume: VolumeSettings, size_bytes: int) -> str:
    """Return what an operator must know before adopting an existing backing."""
    try:
        content = read_content(volume.backing)
    except OSError:
        return ""  # `repld` reports a backing that it cannot read, and this user may lack access
    # DRBD may still be running, so no command that erases its metadata is named here.
    if objection := content.objection(volume.name, size_bytes):
        advice = objection.advice if objection.code != "ADOPT_STALE" else _WHILE_STALE
        return f"{objection.cause}, so `volume adopt` would refuse it. {advice}"
    if not content.drbd_warning(size_bytes):
        return ""
    return (
        f"{volume.backing} carries DRBD's metadata. Leave that until the volume is adopted: "
        "`volume adopt` and the event BACKING_DRBD then say how to erase it"
    )
