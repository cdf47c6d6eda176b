"""`replctl config check FILE`: check a configuration without a daemon.

Beyond the rules of `load_config` it checks this machine's backings. `repld` starts despite a
wrong backing, and refuses only that volume.
"""

from __future__ import annotations

import shutil
from shlex import quote

import click

from repl.cli import parameters
from repl.cli.output import Session, pass_session
from repl.config.backing_checks import check_each
from repl.config.backups import store_warnings
from repl.config.constants import CONFIG_DEFAULT
from repl.config.groups import group_id
from repl.config.settings import Config, load_config
from repl.config.storage_checks import check_storage
from repl.config.watchdog import device_problem
from repl.messages.errors import ConfigInvalid
from repl.messages.sanitize import one_line


@click.group(no_args_is_help=False)
def config() -> None:
    """Work with configuration files."""


@config.command()
@click.argument("file", metavar="[FILE]", type=click.Path(readable=False), default=CONFIG_DEFAULT)
@click.option(
    "--node",
    type=parameters.NODE,
    metavar="NAME",
    help="If FILE describes both nodes: the node to check it for.",
)
@pass_session
def check(session: Session, file: str, node: str | None) -> None:
    """Check FILE, conf.d/*.toml beside it, and the backings; name every mistake at once.

    The default is /etc/repl/repld.toml.
    """
    found = load_config(file, node)
    problems, warnings = check_storage(found)
    problems += _overcommit_problems(found)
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


def _overcommit_problems(config: Config) -> list[str]:
    from repl.cluster.setup import separation

    found = check_each(["cluster.overcommit"], lambda _key: separation.conflicts(config))
    return [f"{key}: {each.why}" for key, conflicts in found.items() for each in conflicts[:1]]
