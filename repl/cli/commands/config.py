"""`replctl config check FILE`: check a configuration without a daemon.

Beyond the rules of `load_config` it checks this machine's backings. `repld` starts despite a
wrong backing, and refuses only that volume.
"""

from __future__ import annotations

import itertools
import os
import shutil
from dataclasses import dataclass, field
from shlex import quote

import click

from repl.cli import parameters
from repl.cli.output import Session, pass_session
from repl.config import backing_checks
from repl.config.backing_checks import LOOKUP_TIMEOUT_S, check_each
from repl.config.backing_content import read_content
from repl.config.backups import store_warnings
from repl.config.constants import CONFIG_DEFAULT
from repl.config.groups import group_id
from repl.config.kinds import BLOCK_BYTES, SIZE_BYTES_MIN
from repl.config.settings import Config, VolumeSettings, load_config
from repl.config.watchdog import device_problem
from repl.messages.errors import ConfigInvalid
from repl.messages.sanitize import one_line
from repl.system.backing_layers import Layer, layers_of, overlap


@click.group(no_args_is_help=False)
def config() -> None:
    """Work with configuration files."""


@config.command()
@click.argument("file", metavar="[FILE]", type=click.Path(readable=False), default=CONFIG_DEFAULT)
@click.option(
    "--node",
    type=parameters.NODE,
    metavar="NAME",
    help="If FILE describes both nodes: which this is.",
)
@pass_session
def check(session: Session, file: str, node: str | None) -> None:
    """Check FILE, conf.d/*.toml beside it, and the backings; name every mistake at once.

    The default is /etc/repl/repld.toml.
    """
    found = load_config(file, node)
    problems, warnings = _check_storage(found)
    warnings += found.notes
    warnings += _group_warnings(found.node.status_group)
    if found.hook is not None and not shutil.which(program := found.hook.command[0]):
        warnings.append(f"hook.command: {program} is not an executable file on this machine")
    if found.watchdog is not None and (problem := device_problem(found.watchdog.device)):
        warnings.append(f"watchdog.device: {found.watchdog.device} is unusable: {problem}")
    if found.tls is not None or found.failover.certificates is not None:
        from repl.config.certificates import warnings_of

        warnings += warnings_of(found)
    stores = check_each(found.stores, lambda name: store_warnings(found.stores[name]))
    for name in found.stores:
        warnings += stores.get(name, [f"stores.{name}: one of its paths did not respond"])
    if found.failover.warning:
        warnings.append(f"failover.endpoints: {found.failover.warning}")
    for warning in warnings:
        session.say(f"Warning: {one_line(warning)}")
    if problems:
        counted = "1 problem" if len(problems) == 1 else f"{len(problems)} problems"
        raise ConfigInvalid(
            f"Cannot use the configuration {file} on this machine: {counted}.",
            "\n".join(problems),
            f"correct it, then:  replctl config check {quote(file)}",
        )
    session.object(
        {
            "file": file,
            "valid": True,
            "node": found.node.name,
            "peers": list(found.peers),
            "volumes": [
                {"name": volume.name, "size_bytes": volume.size_bytes, "peers": volume.peers}
                for volume in found.volumes.values()
            ],
            "warnings": warnings,
        }
    )
    volumes = ", ".join(found.volumes) or "none"
    peers = ", ".join(found.peers) or "none"
    session.data(f"{file} is valid: node {found.node.name}; volumes {volumes}; peers {peers}.")


def _group_warnings(group: str | None) -> list[str]:
    try:
        if group is not None:
            group_id(group)
    except ValueError as problem:
        return [f"node.status_group: {problem}"]
    return []


@dataclass(slots=True)
class _Findings:
    """What is known about one backing. An empty string is no finding."""

    problem: str = ""
    warnings: list[str] = field(default_factory=list)
    layers: list[Layer] = field(default_factory=list)


def _check_storage(found: Config) -> tuple[list[str], list[str]]:
    """Return the problems and the warnings about the backings and the state directory."""
    state_dir = found.node.state_dir
    in_ram = check_each([state_dir], lambda path: backing_checks.ram_warning("state_dir", path))
    warnings = [warning for warning in in_ram.values() if warning]
    problems = []
    backings = check_each(found.volumes, lambda name: _check_backing(found.volumes[name]))
    folders = {each.snapshot_dir for each in found.volumes.values()} - {""}
    missing = check_each(folders, backing_checks.snapshot_dir_problem)
    for name, volume in found.volumes.items():
        hung = _Findings(
            f"the filesystem of {volume.backing} did not respond in {LOOKUP_TIMEOUT_S:g} s"
        )
        findings = backings.setdefault(name, hung)
        if findings.problem:
            problems.append(f"volumes.{name}.backing: {findings.problem}")
        if problem := missing.get(volume.snapshot_dir):
            problems.append(f"volumes.{name}.snapshot_dir: {problem}")
        warnings += [f"volume {name}: {warning}" for warning in findings.warnings if warning]
    for first, second in itertools.combinations(found.volumes, 2):
        if overlap(backings[first].layers, backings[second].layers):
            problems.append(
                f"volumes.{second}.backing: {found.volumes[second].backing} overlaps "
                f"{found.volumes[first].backing}, the backing of volume {first}"
            )
    return problems, warnings


def _check_backing(volume: VolumeSettings) -> _Findings:
    path = volume.backing
    try:
        problem = backing_checks.path_problem(path)
    except PermissionError:
        return _Findings(warnings=[f"{path} was not checked: this user has no access to it"])
    if problem is not None:
        return _Findings(f"{problem.cause}. {problem.advice}".rstrip())
    size_bytes = backing_checks.size_of(path)
    needed_bytes = volume.size_bytes or SIZE_BYTES_MIN
    if size_bytes is not None and size_bytes < needed_bytes:
        return _Findings(f"{path} has {size_bytes} bytes; the volume needs {needed_bytes}")
    if not volume.size_bytes and not os.path.exists(path):
        return _Findings(f'{path} does not exist, so the volume needs a size:  size = "10G"')
    warnings = [backing_checks.ram_warning("the backing", path), backing_checks.udev_warning(path)]
    if size_bytes is not None:
        whole_bytes = size_bytes - size_bytes % BLOCK_BYTES
        warnings.append(_content_warning(volume, volume.size_bytes or whole_bytes))
    return _Findings(warnings=warnings, layers=layers_of(path))


def _content_warning(volume: VolumeSettings, size_bytes: int) -> str:
    """Return what an operator must know before adopting an existing backing."""
    try:
        content = read_content(volume.backing)
    except OSError:
        return ""  # `repld` reports a backing that it cannot read, and this user may lack access
    if objection := content.objection(volume.name, size_bytes):
        return f"{objection.cause}, so `volume adopt` would refuse it. {objection.advice}"
    return content.drbd_warning(size_bytes)
