"""`replctl promote`, `demote` and `continue`: which node serves a volume."""

from __future__ import annotations

import contextlib
import time
from dataclasses import dataclass
from typing import Any

import click

from repl.api.commands import Continue, Demote, Promote
from repl.api.groups import promotion_warning
from repl.api.replicas import other_replicas, swapped_out, third_of
from repl.api.schema import PeerStatus, VolumeStatus, conform
from repl.api.status import failover_blockers, is_worker_silent, read_volume
from repl.api.usage import dropping
from repl.cli import parameters
from repl.cli.confirm import confirm_by_name
from repl.cli.output import Session, format_time, pass_session, write_words
from repl.cli.targets import same_volume
from repl.messages import units
from repl.messages.errors import NoSuchThing, Refused, ReplError, UsageError
from repl.messages.sanitize import one_line
from repl.messages.steps import Advice, Step
from repl.messages.wording import HALF_COPIED_LOSS

#: How long to wait for a worker's first status before a warning is worded without it.
WORKER_STATUS_TIMEOUT_S = 10.0
POLL_PAUSE_S = 0.1


@click.command()
@parameters.volume
@click.option(
    "--peer-dead",
    metavar="NODE",
    type=parameters.NODES,
    help="Confirm that NODE is down and acknowledged no write after contact was lost. With three "
    "replicas, name both other nodes, joined by a comma.",
)
@click.option(
    "--lose-data",
    metavar="VOL",
    is_flag=False,
    flag_value="",
    help="Promote a replica that is known to lack writes; repeat the volume's name.",
)
@click.option(
    "--accept-half-copied",
    is_flag=True,
    help="With --lose-data: even if this replica is inconsistent (partly resynced).",
)
@pass_session
def promote(
    session: Session,
    volume: str,
    peer_dead: str | None,
    lose_data: str | None,
    accept_half_copied: bool,
) -> None:
    """Make this node the primary of VOL.

    With automatic failover, a node needs permission from etcd or Pacemaker to serve without its
    peer. --peer-dead takes the place of that permission. It also lets a primary continue that is
    frozen because it has lost both its peer and etcd or Pacemaker.
    """
    if accept_half_copied and lose_data is None:
        raise UsageError(
            "--accept-half-copied needs --lose-data.",
            "an inconsistent replica can only be promoted by accepting data loss",
            Step(
                "if no complete replica is left",
                f"replctl promote {volume} --lose-data {volume} --accept-half-copied",
                loses=HALF_COPIED_LOSS,
            ),
        )
    if lose_data is not None:
        command = f"replctl promote {volume} --lose-data {volume}"
        command += " --accept-half-copied" if accept_half_copied else ""
        loss = "the writes that only the other replica has are lost"
        with same_volume(session.client, volume, lose_data):
            confirm_by_name(volume, lose_data, command, lambda: _stake(session, volume), loss)
        if lose_data:
            # Warn even if the name was on the command line: the last line states a condition.
            write_words(_stake(session, volume))
    if peer_dead is not None:
        # Printed in every output format, because it is what the operator confirms.
        write_words(peer_dead_statement(session, volume, peer_dead))
    promotion = Promote(
        peer_dead=peer_dead, lose_data=lose_data is not None, accept_half_copied=accept_half_copied
    )
    reply = session.client.run(promotion, volume)
    _done(session, reply, f"{volume} is primary on this node")
    is_forced = peer_dead is not None or lose_data is not None
    if is_forced and (warning := promotion_warning(_known_volume(session, volume))):
        write_words(f"Warning: {warning}")


@click.command()
@parameters.volume
@parameters.drop_clients
@pass_session
def demote(session: Session, volume: str, drop_clients: bool) -> None:
    """Make this node a secondary of VOL.

    With automatic failover, a peer that is in sync then promotes itself, unless failover is paused.
    With --drop-clients, a local mount or device is synced first.
    """
    try:
        reply = session.client.run(Demote(drop_clients=drop_clients), volume)
    except Refused as refusal:
        raise (_held_by_device(session, volume, refusal) or refusal) from None
    _done(session, reply, f"{volume} is secondary on this node")
    # The demotion has succeeded, so a failure to describe its effects is not an error.
    with contextlib.suppress(ReplError):
        _report_successor(session, volume)
    if drop_clients:
        with contextlib.suppress(ReplError):
            _report_frozen_device(session, volume)


@click.command("continue")
@parameters.volume
@pass_session
def continue_(session: Session, volume: str) -> None:
    """Let a frozen VOL continue degraded, when alone = "ask".

    The peer's replica becomes outdated and is resynced when the peer returns. The operator's user
    id is recorded. With automatic failover, use `promote --peer-dead` instead.
    """
    try:
        reply = session.client.run(Continue(), volume)
    except Refused as refusal:
        raise (_frozen_for_a_grant(session, volume, refusal) or refusal) from None
    session.done(reply, f"{volume} continues without its peer.")


def _frozen_for_a_grant(session: Session, volume: str, refusal: Refused) -> Refused | None:
    """Give a refused `continue` the advice of the status, if the volume waits for its arbiter."""
    if refusal.code == "CONTINUE_NOT_NEEDED":
        with contextlib.suppress(ReplError):
            found = read_volume(session.client.volume(volume))
            if found.get("failover") and found.get("alone"):
                return Refused(
                    refusal.what, found["why"], Advice.from_json(found), code=refusal.code
                )
    return None


def _report_successor(session: Session, volume: str) -> None:
    """Say whether a failover engine promotes the peer after this node's demotion."""
    found = read_volume(session.client.volume(volume))
    if found.get("failover") is None or not found["peers"]:
        return
    peer, codes = found["peers"][0], {blocker["code"] for blocker in failover_blockers(found)}
    name, again = one_line(peer["name"]), f"To serve it here again:  replctl promote {volume}"
    if peer["role"] == "primary":
        session.say(f"{name} is primary.")
    elif "PAUSED" in codes:
        session.say(f"Failover is paused, so {name} does not promote itself. {again}")
    elif codes & {"PEER_NOT_IN_SYNC", "PEER_WITHOUT_ARBITER"}:
        session.say(f"{name} may not be able to take over now. {again}")
    else:
        session.say(f"{name} now promotes itself, because failover is automatic and not paused.")


def _report_frozen_device(session: Session, volume: str) -> None:
    if device := _device(session, volume):
        session.say(
            f"I/O on its local device is frozen ({device}). It resumes when {volume} is promoted "
            "here again. The device is force-detached once another node has been primary."
        )


def _done(session: Session, reply: dict[str, Any], sentence: str) -> None:
    """Report the new role, with the daemon's reason if it gave one."""
    reason = reply.get("reason")
    said = f"{sentence}: {one_line(reason)}." if isinstance(reason, str) and reason else ""
    session.done(
        {**reply, "reason": said} if said and not session.as_json else reply, f"{sentence}."
    )


@dataclass(frozen=True, slots=True)
class _Device:
    """A volume's local block device, its users, and the command for a clean demotion."""

    path: str
    used: str
    demoting: str

    def __str__(self) -> str:
        return f"{self.path}, {self.used}" if self.used else self.path


def _device(session: Session, volume: str) -> _Device | None:
    """Return the volume's local block device, if it is attached."""
    from repl.attach.host.host import Host
    from repl.attach.host.usage import usage_of
    from repl.attach.operations import attachments

    found = attachments(session.client).find(volume)
    if found is None:
        return None
    usage = usage_of(Host(), found.device)
    return _Device(found.device, usage.words, usage.demoting(volume))


def _held_by_device(session: Session, volume: str, refusal: Refused) -> Refused | None:
    """Add the local device and its mounts to a DEMOTE_CLIENTS refusal.

    A daemon that is older, or does not run as root, leaves them out. Returns None for any other
    refusal, or if the volume is not attached.
    """
    device = _device(session, volume) if refusal.code == "DEMOTE_CLIENTS" else None
    if device is None or device.path in refusal.why:
        return None
    return Refused(
        refusal.what,
        f"{refusal.why}; its device on this node is {device}",
        Advice(Step(command=device.demoting), dropping(f"replctl demote {volume}")),
        code=refusal.code,
    )


def peer_dead_statement(session: Session, volume: str, given: str) -> str:
    """Return the statement that `--peer-dead` confirms. Raises NoSuchThing for an unknown node."""
    found = _known_volume(session, volume)
    removed = [conform(PeerStatus, member) for member in found.get("removed_members", ())]
    removed += [conform(PeerStatus, {"name": name}) for name in swapped_out(found)]
    peers = {peer["name"]: peer for peer in (*other_replicas(found), *removed)}
    if (third := third_of(found)) is not None and found["role"] != "primary":
        # This node hears of the third only through the primary, so that contact counts.
        peers[third["name"]] = found["peers"][0]
    names = given.split(",")
    if unknown := [name for name in names if name not in peers]:
        known = ", ".join(peers) or "none"
        raise NoSuchThing(
            f"{volume} has no peer {unknown[0]}.",
            f"its peers: {known}",
            f"replctl status {volume}",
            code="NO_SUCH_PEER",
        )
    # A peer that holds a promotion grant can be promoted without options, and would serve old data.
    released = found.get("released") or is_worker_silent(found)
    lasting = ", and will not be promoted until the nodes have reconnected"
    statement = "\n".join(
        f"You confirm: {name} is down and acknowledged no write after contact was lost"
        f"{_time_of(peers[name])}{lasting if released else ''}."
        for name in names
    )
    if (failover := found.get("failover")) is None:
        return statement
    engine = one_line(failover["engine"])
    peer_name = " or ".join(names)
    if {blocker["code"] for blocker in failover["blockers"]} & {"PEER_HAS_CLAIM", "RECORD_FOREIGN"}:
        warning = f"But {engine} says that {peer_name} may have continued without this node."
    elif engine == "pacemaker":
        warning = f"If {peer_name} is only cut off and was not fenced, it may be serving {volume}."
    else:
        warning = f"If {peer_name} is only cut off and reaches {engine}, it is serving {volume}."
    return "\n".join((statement, warning, *_keep_others_off(found)))


def _keep_others_off(volume: VolumeStatus) -> list[str]:
    """Return the warning that a move's new replica, or two of three, can serve by themselves."""
    if third_of(volume) is None:
        return _keep_newcomer_off(one_line(volume.get("moving_to", "")))
    names = " and ".join(sorted(one_line(peer["name"]) for peer in other_replicas(volume)))
    return [
        f"If etcd does not answer now, keep {names} off until they can reach this node. Otherwise "
        "the two may serve the volume too. Both sides then keep their data until you choose one."
    ]


def _keep_newcomer_off(newcomer: str) -> list[str]:
    if not newcomer:
        return []
    return [
        f"This replica was moving to {newcomer}, which may have taken its place. If {newcomer} "
        "does not answer now, keep it off until this node reaches etcd. Otherwise it may serve the "
        "volume too. Both sides then keep their data until you choose one."
    ]


def _known_volume(session: Session, volume: str) -> VolumeStatus:
    """Return the volume's status, waiting up to `WORKER_STATUS_TIMEOUT_S` for its worker.

    Right after the daemon starts, the worker has not reported yet. The operator would then confirm
    a statement that lacks the facts.
    """
    deadline_s = time.monotonic() + WORKER_STATUS_TIMEOUT_S
    while is_worker_silent(found := read_volume(session.client.volume_here(volume))):
        if time.monotonic() > deadline_s:
            break
        time.sleep(POLL_PAUSE_S)
    return found


def _time_of(peer: PeerStatus) -> str:
    if lost := format_time(peer.get("contact_lost_time_s")):
        return f" at {lost}"
    if before := format_time(peer.get("contact_lost_before_s")):
        return f" (this node does not know when: before {before}, when it started)"
    if peer["connection_state"] in ("connected", "split-brain", "refused"):
        return " (this node has contact with it now)"
    return " (this node does not know when)"


def _stake(session: Session, volume: str) -> str:
    """Return what a promotion by --lose-data may cost, as far as this node knows."""
    found = _known_volume(session, volume)
    lines = [f"{volume} on this node: the replica is {found['disk_state']}{_differences(found)}."]
    if found["promotable"]["reason"]:
        lines.append(f"Why   {one_line(found['promotable']['reason'])}")
    lines.append("Writes that only another replica has are discarded on this node.")
    lines.append(
        "If that replica returns with acknowledged writes that this one may lack, it is not "
        "overwritten until you choose which to keep. Otherwise it is resynced from this one."
    )
    if found.get("released"):
        peers = ", ".join(one_line(peer["name"]) for peer in found["peers"]) or "the other node"
        lines.append(
            f"Do not promote {peers} until the nodes have reconnected: nothing would prevent it."
        )
    return "\n".join((*lines, *_keep_others_off(found)))


def _differences(volume: VolumeStatus) -> str:
    parts = [
        f"{units.format_size(peer['out_of_sync_bytes'])} differ from {one_line(peer['name'])}"
        for peer in other_replicas(volume)
        if peer["out_of_sync_bytes"]
    ]
    return f" and {', '.join(parts)}" if parts else ""
