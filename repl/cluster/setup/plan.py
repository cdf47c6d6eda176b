"""What installing a bundle would change on a machine. Making a plan changes nothing."""

from __future__ import annotations

import hashlib
import os
import tempfile
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from repl.cluster.etcd import moved_votes
from repl.cluster.setup import configuration, description, files, host, voter
from repl.cluster.setup.bundle import Bundle
from repl.cluster.setup.description import Cluster, Machine
from repl.config import disk_marks
from repl.config.editing import Table, edited
from repl.config.files import read_files
from repl.config.settings import Config, load_config
from repl.config.text import parse
from repl.messages.errors import ConfigInvalid, ConfigMistake, Refused
from repl.messages.steps import Step, Steps

if TYPE_CHECKING:
    from repl.cluster.setup.membership import Listing

_DAEMON_UNITS = (files.DAEMON_UNIT, "repl-mount@.service", "repl-mounts.target")


@dataclass(slots=True)
class JoinPlan:
    """What a join changes on one machine. All paths are relative to `root`."""

    bundle: Bundle
    root: Path
    #: What goes before the absolute paths inside the files. A cluster on loopback runs where it is
    #: installed, so that its machines can share a host. Any other root is an image.
    prefix: str
    #: The description that an earlier join has left.
    installed: Cluster | None
    #: etcd's members, if a vote has moved and a voter with a majority says so.
    moved: Listing | None = None
    #: The files that are missing or different, with their new content.
    writes: dict[str, bytes] = field(default_factory=dict)
    #: The files and data that would be lost.
    replaced: list[str] = field(default_factory=list)
    folders: list[str] = field(default_factory=list)
    #: The units to run, and whether a running one has to be restarted.
    units: dict[str, bool] = field(default_factory=dict)
    #: Whether a daemon that keeps running has to load new certificates or addresses.
    reloads: bool = False
    #: Whether the voter starts without data.
    is_voter_new: bool = False
    #: Whether an installed voter is removed, because the machine has no vote any longer.
    is_voter_retired: bool = False
    #: A node's configuration, as it will be.
    config: Config | None = None
    volumes: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)

    @property
    def image(self) -> Path | None:
        """The root, if it is the filesystem of a machine that does not run now."""
        return None if self.prefix or self.root == Path("/") else self.root

    @property
    def is_packaged(self) -> bool:
        """Whether a package has the units. Copies in /etc would hide those of its upgrades."""
        return host.has_packaged_units(self.root, self.image)

    @property
    def voters(self) -> tuple[Machine, ...]:
        return self.moved.voters if self.moved else self.bundle.cluster.voters

    def want_voter(self) -> bool:
        """Add the voter's unit and script. Return whether one is missing or different."""
        cluster, machine, texts = self.bundle.cluster, self.bundle.machine, {}
        # The unit comes first, so that a machine with the script can stop it.
        if not self.is_packaged:
            texts[f"{files.UNITS}/{files.VOTER_UNIT}"] = files.shipped_unit(files.VOTER_UNIT)
        etcd = host.find_program("etcd", self.image)
        texts[files.VOTER_SCRIPT] = voter.start_script(cluster, machine, self.prefix, etcd)
        return self.want({name: text.encode() for name, text in texts.items()})

    def want(self, contents: dict[str, bytes]) -> bool:
        """Add the files that are missing or different. Return whether there is one."""
        is_changed = False
        for name, data in contents.items():
            present = files.read_if_present(self.root / name)
            if present != data:
                self.writes[name], is_changed = data, True
                if present is not None:
                    self.replaced.append(name)
        return is_changed


def prefix_of(cluster: Cluster, root: Path) -> str:
    """Return `JoinPlan.prefix` for an absolute `root`."""
    return str(root).rstrip("/") if cluster.is_on_loopback else ""


def make_plan(bundle: Bundle, root: Path, ask_moved: Callable[[], Listing | None]) -> JoinPlan:
    """Return the plan for an absolute `root`. Raises Refused or ConfigInvalid.

    `ask_moved` returns etcd's members if a vote has ever moved.
    """
    plan = JoinPlan(bundle, root, prefix_of(bundle.cluster, root), _installed(bundle, root))
    if plan.image is None and bundle.cluster.can_move_votes and (listing := ask_moved()):
        _take_listing(plan, listing)
    has_new_keys = plan.want(bundle.credentials)
    has_new_voter_keys = any(name.startswith(files.VOTER_TLS) for name in plan.writes)
    units = {}
    if bundle.is_for_node:
        is_changed = [_plan_configuration(plan), _plan_daemon_units(plan)]
        _check_configuration(plan)
        units[files.DAEMON_UNIT] = any(is_changed) or _has_lost_track(plan)
        has_news = has_new_keys or files.CONFIGURATION in plan.writes
        plan.reloads = has_news and not units[files.DAEMON_UNIT]
    if _has_vote(plan):
        plan.units[files.VOTER_UNIT] = _plan_voter(plan) or has_new_voter_keys
    elif bundle.cluster.has_voters and (root / files.VOTER_SCRIPT).exists():
        plan.is_voter_retired = True
        plan.replaced.append(files.VOTER_DATA)
    plan.units |= units
    return plan


def _take_listing(plan: JoinPlan, listing: Listing) -> None:
    cluster, installed = plan.bundle.cluster, plan.installed

    def urls(voters: Iterable[Machine]) -> set[str]:
        return {each.client_url for each in voters}

    if listing.token == cluster.token:
        plan.moved = listing if listing.is_current else None
    elif installed and urls(installed.voters) == urls(cluster.voters) != urls(listing.voters):
        # The old voters and the new ones could both have a majority, under one name.
        raise _conflict(
            "This bundle was made without knowing that a vote has moved.",
            f"the voters are {', '.join(each.name for each in listing.voters)}",
            Step("repeat", "replctl cluster rebuild", where="a machine that reaches them"),
        )


def _stored_voters(plan: JoinPlan) -> set[str]:
    """Return the client URLs that the node's daemon uses."""
    if (config := plan.config) is None:
        return {each.client_url for each in plan.bundle.cluster.voters}
    return set(moved_votes.load(f"{plan.image or ''}{config.node.state_dir}", config.failover))


def _has_lost_track(plan: JoinPlan) -> bool:
    """Return whether the daemon has not followed a move. It reads the voters only at its start.

    One missed move is enough to cut it off, while another of its voters is down.
    """
    present = {each.client_url for each in plan.voters}
    return plan.moved is not None and _stored_voters(plan) != present


def _has_vote(plan: JoinPlan) -> bool:
    """Return whether the machine runs a voter. Without etcd's word, an installed one stays."""
    cluster, machine = plan.bundle.cluster, plan.bundle.machine
    if plan.moved is not None:
        return plan.moved.member_at(machine) is not None
    if plan.installed is None or plan.installed.token != cluster.token:
        return machine.is_voter
    has_moved_away = machine.client_url not in _stored_voters(plan)
    return (plan.root / files.VOTER_SCRIPT).exists() or (machine.is_voter and not has_moved_away)


def _conflict(what: str, why: str, next_step: Steps) -> Refused:
    return Refused(what, f"{why}; nothing was changed", next_step, code="CLUSTER_CONFLICT")


def _installed(bundle: Bundle, root: Path) -> Cluster | None:
    """Return the installed description, if it is one of the bundle's cluster."""
    if (root / files.CONVERSION).exists():
        raise _conflict(
            "This machine is partly a clone.",
            "a run of `cluster join --cloned` was interrupted",
            "run the command again with --cloned",
        )
    path = root / files.DESCRIPTION
    if (data := files.read_if_present(path)) is None:
        return None
    try:
        cluster, name = description.decode(data)
    except ValueError as failure:
        raise _conflict(f"Cannot read {path}.", str(failure), "restore or remove it") from failure
    if cluster.id != bundle.cluster.id:
        return None
    if name != bundle.machine.name:
        raise _conflict(
            f"This machine has joined as {name}.",
            f"the bundle is for {bundle.machine.name}",
            f"use {name}.tgz, or add --cloned if this machine is a clone of {name}. To try a "
            "cluster on one host, give each machine its own --root DIR",
        )
    if cluster.serial > bundle.cluster.serial:
        raise _conflict(
            "This bundle is outdated.",
            "this machine has joined with a newer one",
            f"copy {name}.tgz from the cluster directory again",
        )
    return cluster


def lost_voter(name: str, why: str) -> Refused:
    """Return the refusal to start a voter without the data that it once had."""
    return Refused(
        f"The voter of {name} has lost its data.",
        f"{why}, and a voter must not forget its votes; nothing was changed",
        "make a new bundle from the directory DIR that `cluster init` wrote:  "
        f"replctl cluster replace {name} --dir DIR",
        code="CLUSTER_VOTER_LOST",
    )


def _plan_voter(plan: JoinPlan) -> bool:
    machine = plan.bundle.machine
    has_data = (plan.root / files.VOTER_LOG).exists()
    known = plan.installed.machine(machine.name).voter_id if plan.installed else None
    plan.is_voter_new = known != machine.voter_id
    if plan.is_voter_new and has_data:
        plan.replaced.append(files.VOTER_DATA)
    if not (plan.is_voter_new or has_data or (plan.root / files.VOTER_PERMIT).exists()):
        raise lost_voter(machine.name, f"{plan.root / files.VOTER_LOG} is gone")
    return plan.want_voter() or plan.is_voter_new


def _plan_daemon_units(plan: JoinPlan) -> bool:
    if plan.is_packaged:
        return False
    programs = {name: host.find_program(name, plan.image) for name in ("repld", "replctl")}
    texts = {
        f"{files.UNITS}/{name}": host.with_programs(files.shipped_unit(name), programs)
        for name in _DAEMON_UNITS
    }
    texts[files.GENERATOR] = files.shipped_unit(os.path.basename(files.GENERATOR))
    return plan.want({name: text.encode() for name, text in texts.items()})


def _plan_configuration(plan: JoinPlan) -> bool:
    """Add the configuration. Return whether a running daemon has to restart for it."""
    cluster, node = plan.bundle.cluster, plan.bundle.machine
    peer, path = cluster.peer_of(node), plan.root / files.CONFIGURATION
    if path.exists():
        everything, present = read_files(str(path)).values, path.read_bytes()
        existing = parse(present)
        _check_same_pair(path, everything, cluster, node)
    else:
        everything = existing = configuration.initial(plan.prefix)
        present = None
    contents = {}
    # After the first join the lease is the operator's, because no cluster command changes it.
    is_rejoining = plan.installed is not None and plan.installed.id == cluster.id
    keeps_lease = is_rejoining and "lease_s" in everything.get("failover", {})

    def merged(table: Table) -> Table:
        return configuration.merged(
            table, cluster, node, plan.prefix, plan.installed, keeps_lease=keeps_lease
        )

    if merged(everything) != everything:
        table = merged(existing)
        if "cluster" in everything and "cluster" not in existing:
            table.pop("cluster", None)  # it is in conf.d, which is the operator's
        contents[files.CONFIGURATION] = _main_file(plan, table, present)
    plan.folders += [files.FRAGMENTS, files.BACKINGS]
    # Only the set-up marks the disk. At a later join, it may just not be mounted.
    mark = f"{files.BACKINGS}/{disk_marks.MARK_NAME}"
    is_new = cluster.has_voters and (plan.installed is None or "cluster" not in everything)
    if is_new and not (plan.root / mark).exists():
        certificates = (
            data for name, data in plan.bundle.credentials.items() if name.endswith(".crt")
        )
        mark_id = hashlib.sha256(b"".join(certificates)).hexdigest()[:16]
        # It is written before the configuration, so that a repeated join makes the same mark.
        contents = {mark: disk_marks.new_mark(node.name, mark_id), **contents}
    if plan.prefix:
        plan.folders += ["run/repl", "var/lib/repl"]
    # After the first join the volumes are the operator's, who may have changed or removed them.
    for volume in cluster.volumes if plan.installed is None and peer else ():
        assert peer is not None
        name = configuration.fragment_name(volume)
        if volume.name not in everything.get("volumes", {}) and not (plan.root / name).exists():
            contents[name] = configuration.fragment_text(volume, peer, plan.prefix).encode()
            plan.folders += [volume.mount.lstrip("/")] if volume.mount else []
    rest = configuration.without_paths(everything)
    is_reloadable = is_rejoining and configuration.without_paths(merged(everything)) == rest
    return plan.want(contents) and not is_reloadable


def _main_file(plan: JoinPlan, table: Table, present: bytes | None) -> bytes:
    """Return the main file with these keys. Warn if the present one's comments cannot be kept."""
    if present is not None:
        try:
            return edited(present, table)
        except ValueError as problem:
            path = plan.root / files.CONFIGURATION
            plan.warnings.append(f"{path} has lost its comments and layout, because {problem}.")
    return configuration.main_file(table)


def _check_same_pair(path: Path, values: Table, cluster: Cluster, node: Machine) -> None:
    """Refuse to rename a node or its peer, because the volumes refer to those names."""
    for key in ("node", "peers", "volumes", "failover", "cluster"):
        if not isinstance(values.get(key, {}), dict):
            what = f"Cannot use the configuration {path}."
            raise ConfigMistake(what, f"{key} must be a table", path)
    name, peers = values.get("node", {}).get("name", node.name), list(values.get("peers", ()))
    peer = cluster.peer_of(node)
    known = [each.name for each in ([peer] if peer else cluster.nodes) if each != node]
    if name != node.name or (peers and not set(peers) & set(known)):
        raise _conflict(
            f"{path} belongs to another pair.",
            f"it is for {name} with the peer {', '.join(peers or known)}, and the bundle for "
            f"{node.name} with the peer {' or '.join(known)}",
            "use the existing names in `replctl cluster init`, or move that file away",
        )


def _check_configuration(plan: JoinPlan) -> None:
    """Load the configuration as it would be, from a copy. Raises ConfigInvalid."""
    fragments = (plan.root / files.FRAGMENTS).glob("[!.]*.toml")
    names = {files.CONFIGURATION, *(f"{files.FRAGMENTS}/{each.name}" for each in fragments)}
    names |= {name for name in plan.writes if name.startswith(files.SETTINGS)}
    with tempfile.TemporaryDirectory(prefix="repl-") as copy:
        for name in names | plan.bundle.credentials.keys():
            path = Path(copy, name)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(plan.writes.get(name) or (plan.root / name).read_bytes())
        try:
            plan.config = load_config(Path(copy, files.CONFIGURATION))
            plan.volumes = list(plan.config.volumes)
        except ConfigInvalid as failure:
            raise ConfigInvalid(
                "The configuration would be invalid with this bundle; nothing was changed.",
                failure.why.replace(copy, str(plan.root).rstrip("/")),
                "correct that, then join again",
            ) from failure
