"""What the checks of clients' reads have shown: mismatches, and a disk that corrupts data."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from repl.api.schema import VolumeStatus
from repl.api.status import corrupting_nodes, is_in_sync, is_peer_in_sync
from repl.health.finding import CRITICAL, DEGRADED, Finding, Findings
from repl.messages import units
from repl.messages.pacemaker import move_advice
from repl.messages.plurals import counted
from repl.messages.settings import restart
from repl.messages.steps import Advice, Step


def _mismatches(volume: VolumeStatus) -> Findings:
    if (reads := volume.get("read_check")) is None:
        return
    is_primary = volume["role"] == "primary"
    if (count := reads["unhealed_blocks"]) and volume["peers"] and not is_primary:
        # Reads have found them before this node gave up its role. Now nothing heals them by itself.
        blocks = counted(count, "block fails its checksum", "blocks fail their checksums")
        step = Step("heal the damage", f"replctl verify {volume['name']} --heal")
        yield Finding(DEGRADED, "damaged", f"{blocks} on this node", step)
    elif count:
        blocks = counted(count, "block fails its checksum", "blocks fail their checksums")
        cause = "no peer could heal that" if volume["peers"] else "there is no other replica"
        is_strict = reads["mode"] == "strict"
        effect = "reads there fail" if is_strict else "clients get damaged data"
        what = f"{blocks} and {cause}, so {effect}"
        why = "; ".join(filter(None, (what, volume["why"])))
        advice = _against_unhealed(volume, is_strict=is_strict)
        yield Finding(CRITICAL, "unhealed", what, advice, why)
    if count := reads["agreed_blocks"]:
        blocks = counted(count, "block fails its checksum", "blocks fail their checksums")
        what = f"{blocks}, and all replicas have the same content there, which clients get"
        yield Finding(DEGRADED, "checksum-mismatch", what, _list_damage(volume))


def _against_unhealed(volume: VolumeStatus, *, is_strict: bool) -> Advice:
    name = volume["name"]
    if not volume["peers"]:
        return Advice(_list_damage(volume))
    if is_in_sync(volume):
        return Advice(Step("heal or list the damage", f"replctl verify {name} --heal"))
    waiting = Advice(
        Advice.from_json(volume),
        Step(
            "the daemon heals the damage once the peer is in sync",
            f"replctl wait {name} --for in-sync",
        ),
    )
    if is_strict:
        return waiting  # its reads fail already
    return Advice(
        waiting,
        Step(
            "if the peer is lost, confirm the damage, which makes its reads fail",
            f"replctl verify {name} --alone",
        ),
    )


def _list_damage(volume: VolumeStatus) -> Step:
    effect = "" if volume["peers"] else ", which makes its reads fail"
    return Step(f"list the damage{effect}", f"replctl verify {volume['name']}")


def _corruption(volume: VolumeStatus) -> Findings:
    for node in corrupting_nodes(volume):
        what = f"the disk of {node} keeps corrupting data"
        steps = Advice(*_against_corruption(volume, node))
        yield Finding(DEGRADED, "disk-corrupts", what, steps, code="DISK_CORRUPTS")


def _against_corruption(volume: VolumeStatus, node: str) -> Iterator[Advice | Step]:
    name = volume["name"]
    if node == volume["export"]["primary"] and (heir := _sound_replica(volume)):
        failover = volume.get("failover")
        if failover is not None and failover["engine"] == "pacemaker":
            yield move_advice(heir)
        else:
            yield Step(f"let {heir} serve", f"replctl switch {name} --to {heir}")
    yield Step("heal the rest of the damage", f"replctl verify {name} --heal")
    yield Step("replace the disk, and suspect its controller and the memory too", node=node)
    yield Step("if you have removed another cause, end this warning", restart(name), node=node)


def _sound_replica(volume: VolumeStatus) -> str:
    """Return the primary's peer if it is in sync and its disk is sound. Only a primary does."""
    peers = volume["peers"] if volume["role"] == "primary" else []
    in_sync = [peer["name"] for peer in peers if is_peer_in_sync(peer)]
    return next((each for each in in_sync if each not in corrupting_nodes(volume)), "")


RULES: Final = (_mismatches, _corruption)


def line(volume: VolumeStatus) -> str:
    """Return the mode, the checked share and the heals; "" on a node that has served no read."""
    reads = volume.get("read_check")
    if reads is None or not (reads["read_bytes"] or volume["role"] == "primary"):
        return ""
    parts = [f"read_check = {reads['mode']}"]
    if (share := reads["checked_share"]) is not None:
        size = units.format_size(reads["read_bytes"])
        parts.append(f"{int(share * 1000) / 10:g} % of {size} checked")
    if count := reads["healed_blocks"]:
        parts.append(f"{counted(count, 'block')} healed")
    return "; ".join(parts)
