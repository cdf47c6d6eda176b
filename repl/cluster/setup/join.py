"""Installing a bundle on a machine, and starting its units. The checks precede the changes."""

from __future__ import annotations

import asyncio
import datetime
import itertools
import shlex
import stat
import tempfile
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from repl.cluster.etcd import moved_votes
from repl.cluster.setup import arrival, description, files, host, separation, voter
from repl.cluster.setup.bundle import Bundle
from repl.cluster.setup.description import (
    REPLICATION_PORT,
    VOTER_CLIENT_PORT,
    VOTER_PEER_PORT,
)
from repl.cluster.setup.plan import JoinPlan, lost_voter, make_plan
from repl.messages.errors import Refused
from repl.system.tls.ca import validity_of_pem
from repl.system.tls.files import TlsFiles

if TYPE_CHECKING:
    from repl.cluster.setup.membership import Listing

_T = TypeVar("_T")


@dataclass(frozen=True, slots=True)
class Joined:
    """The result of a join. Its fields are the command's JSON."""

    machine: str
    written: list[str]
    #: Copies of the files that were replaced.
    backups: list[str]
    started: list[str]
    #: What the operator still has to run.
    commands: list[str]
    volumes: list[str]
    warnings: list[str]
    #: On a clone: the directories that now hold the files of its original.
    set_aside: list[str] = field(default_factory=list)


def join(bundle: Bundle, root: Path, *, overwrite: bool, start: bool) -> Joined:
    """Install `bundle` under an absolute `root`. Only the root "/" is ever started."""
    with files.reported(root):
        root.mkdir(parents=True, exist_ok=True)
        with files.locked_machine(root):
            plan = make_plan(bundle, root, partial(_ask_moved, bundle))
            if plan.image is None:
                _check_machine(plan)
            if plan.replaced and not overwrite:
                lost = ", ".join(str(root / each) for each in plan.replaced)
                raise Refused(
                    "This machine has another configuration.",
                    f"joining would replace {lost}",
                    "run the command again with --overwrite. It keeps the volumes and their data",
                    code="CLUSTER_CONFLICT",
                )
            is_managed = root == Path("/") and host.has_systemd()
            if files.VOTER_DATA in plan.replaced:
                has_unit = plan.is_packaged or (root / files.UNITS / files.VOTER_UNIT).exists()
                if is_managed and has_unit:
                    verb = ["disable", "--now"] if plan.is_voter_retired else ["stop"]
                    host.run_all([["systemctl", *verb, files.VOTER_UNIT]])
                if plan.image is None:
                    host.check_address(bundle.machine, [VOTER_CLIENT_PORT, VOTER_PEER_PORT])
            is_new_node = bundle.is_for_node and not (root / files.CONFIGURATION).exists()
            backups = _install(plan)
            if is_started := start and is_managed:
                host.run_all(_systemctl_commands(plan))
    if is_started:
        # While the machines are joined anew one by one, their voters may not form one cluster.
        _await_arrival(plan, expects_report=is_new_node or not overwrite)
    return Joined(
        machine=bundle.machine.name,
        written=[str(root / name) for name in plan.writes],
        backups=backups,
        started=list(plan.units) if is_started else [],
        commands=[] if is_started else _commands_left(plan, is_managed),
        volumes=plan.volumes,
        warnings=plan.warnings,
    )


def _await_arrival(plan: JoinPlan, *, expects_report: bool) -> None:
    """Return once the units that were started have shown that they work. Raises ReplError."""
    machine = plan.bundle.machine
    if files.VOTER_UNIT in plan.units:
        arrival.wait_for_voter(machine)
    if expects_report and plan.voters and plan.config and plan.config.cluster:
        plan.warnings += arrival.wait_listed(plan.voters, machine)


def _check_machine(plan: JoinPlan) -> None:
    """Raise Refused unless the bundle can run on this machine now."""
    bundle, machine = plan.bundle, plan.bundle.machine
    is_first_voter = plan.is_voter_new and not (plan.root / files.VOTER_SCRIPT).exists()
    ports = [VOTER_CLIENT_PORT, VOTER_PEER_PORT] if is_first_voter else []
    if bundle.is_for_node and not (plan.root / files.CONFIGURATION).exists():
        ports.append(REPLICATION_PORT)
    host.check_address(machine, ports)
    # A network that is down must not keep a node from renewing its certificates.
    known = plan.installed.machine(machine.name).addresses if plan.installed else ()
    for address in machine.addresses:
        if address not in known:
            host.check_address(machine.at([address]), [])
    check_certificates(bundle)
    if files.VOTER_UNIT in plan.units:
        _check_voter(plan)


def check_certificates(bundle: Bundle) -> None:
    """Raise Refused unless the bundle's certificates are valid by this machine's clock."""
    now = datetime.datetime.now(datetime.UTC)
    for name, data in bundle.credentials.items():
        if name.endswith(".crt"):
            since, until = validity_of_pem(data)
            if not since <= now <= until:
                raise Refused(
                    f"The certificates of {bundle.machine.name} are not valid now.",
                    f"they are valid from {since:%F %R} to {until:%F %R} UTC, and this machine's "
                    f"clock says {now:%F %R}",
                    "set the clock, or make new bundles:  replctl cluster renew --dir DIR",
                    code="CLUSTER_BUNDLE",
                )


def _check_voter(plan: JoinPlan) -> None:
    """Raise Refused if the voter would exit at its start."""
    from repl.cluster.setup.membership import cluster_version, has_voted

    bundle, machine = plan.bundle, plan.bundle.machine
    check_etcd_version(voter.ETCD_VERSION_MIN, "the voter's settings need")
    if not plan.is_voter_new:
        return
    if plan.config is not None:
        separation.check_voter(plan.config, plan.root)
    if member := plan.moved and plan.moved.member_at(machine):
        has_run = member.has_started
    else:
        has_run = _ask_others(partial(has_voted, bundle.cluster, machine), bundle)
    if has_run:
        raise lost_voter(machine.name, "the other voters have seen it run")
    # Founders agree on their lowest version. During a rebuild, the old voters may still answer.
    if member or not machine.is_founder:
        others = [each for each in plan.voters if each != machine]
        agreed = _ask_others(partial(cluster_version, others), bundle)
        check_etcd_version(agreed, "the other voters need")


def check_etcd_version(needed: tuple[int, int], who: str) -> None:
    """Raise Refused if this machine's etcd is missing, or older than `needed`."""
    installed = host.etcd_version()
    if installed is not None and installed < needed:
        has, wanted = ("{}.{}".format(*each) for each in (installed, needed))
        raise Refused(
            f"etcd {has} is too old.",
            f"{who} {wanted} or later; nothing was changed",
            f"install etcd {wanted}, then repeat the command:  etcd --version",
            code="CLUSTER_ETCD_TOO_OLD",
        )


def _ask_moved(bundle: Bundle) -> Listing | None:
    from repl.cluster.setup.membership import moved_listing

    return _ask_others(partial(moved_listing, bundle.cluster), bundle)


def _ask_others(ask: Callable[[TlsFiles], Coroutine[None, None, _T]], bundle: Bundle) -> _T:
    """Ask the other voters with the bundle's certificate, which is not installed yet."""
    with tempfile.TemporaryDirectory(prefix="repl-") as folder:
        names = files.tls_names(files.VOTER_TLS, bundle.machine.name)
        paths = files.tls_names(folder, bundle.machine.name)
        for name, path in zip(names, paths, strict=True):
            Path(path).write_bytes(bundle.credentials[name])
        return asyncio.run(ask(TlsFiles(*paths)))


def _install(plan: JoinPlan) -> list[str]:
    """Carry out the plan, and return the backups. An interrupted run can be repeated."""
    root, backups = plan.root, []
    for name in plan.folders:
        (root / name).mkdir(parents=True, exist_ok=True)
    for name, data in plan.writes.items():
        path, mode = root / name, None
        if name in plan.replaced:
            old_mode = stat.S_IMODE(path.stat().st_mode)
            backup = _unused(root / files.SETTINGS / "replaced" / path.name)
            files.write(backup, path.read_bytes(), 0o600)
            backups.append(str(backup))
            mode = old_mode if name == files.CONFIGURATION else None
        files.write(path, data, mode)
    if plan.is_voter_new:
        files.erase_voter_data(root)
        members = [each.machine for each in plan.moved.members] if plan.moved else []
        files.write(root / files.VOTER_PERMIT, voter.member_list(members).encode())
    if plan.is_voter_retired:
        files.erase_voter_data(root)
        (root / files.VOTER_SCRIPT).unlink()
    if plan.moved and (config := plan.config):
        Path(config.node.state_dir).mkdir(mode=0o700, parents=True, exist_ok=True)
        urls = [each.client_url for each in plan.voters]
        moved_votes.store(config.node.state_dir, config.failover, urls)
    # Last, because it says that the voter's data and the volumes are those of this bundle.
    described = description.encode(plan.bundle.cluster, plan.bundle.machine.name)
    if files.read_if_present(root / files.DESCRIPTION) != described:
        files.write(root / files.DESCRIPTION, described)
    return backups


def _unused(path: Path) -> Path:
    numbered = (path.with_name(f"{path.name}.{number}") for number in itertools.count(1))
    return next(each for each in numbered if not each.exists())


def _systemctl_commands(plan: JoinPlan) -> list[list[str]]:
    commands = [["systemctl", "daemon-reload"]]
    commands += [["systemctl", "enable", *plan.units]] if plan.units else []
    for unit, is_changed in plan.units.items():
        commands.append(["systemctl", "restart" if is_changed else "start", unit])
    if plan.reloads:
        commands.append(["systemctl", "reload", files.DAEMON_UNIT])
    return commands


def _commands_left(plan: JoinPlan, is_managed: bool) -> list[str]:
    if plan.image is not None:
        return [shlex.join(["systemctl", f"--root={plan.image}", "enable", *plan.units])]
    if is_managed:
        return [shlex.join(each) for each in _systemctl_commands(plan)]
    commands = []
    if files.VOTER_UNIT in plan.units:
        commands.append(["sh", str(plan.root / files.VOTER_SCRIPT)])
    if files.DAEMON_UNIT in plan.units:
        program = host.find_program("repld", None)
        commands.append([program, "--config", str(plan.root / files.CONFIGURATION)])
    return [f"{shlex.join(each)} &" for each in commands]
