"""The faults on real processes: each function strikes one node and returns how to mend it.

A fault that finds nothing to strike (its node is down already, or cannot be commanded) returns
None. A mend may be called when the node has died or was started again meanwhile.
"""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from tests.support import libnbd
from tests.support.clones import clone_of, has_shaken_hands
from tests.support.daemon import Node, wait_for
from tests.support.failing_disk import KINDS
from tests.support.pair import is_in_sync
from tests.support.small_disk import fill_up, make_room
from tests.torture.plan import Kind
from tests.torture.rules import VOLUME, WELL_DEADLINE_S, TortureFailed
from tests.torture.scene import SIZE_BYTES, Mend, Scene, send

#: A full disk leaves this much room.
ROOM_BYTES = 256 << 10
#: A backing is put back by this many writes of each client.
WRITES_AFTER_THE_IMAGE = 300
SLOW_WRITE_S = 1.5

Fault = Callable[[Scene, Node], Mend | None]


def nothing_to_mend() -> None:
    """What is left to do after a fault that passes by itself."""


def _restart(scene: Scene, *nodes: Node) -> Mend:
    def mend() -> None:
        for node in nodes:
            if node.process is None:
                node.start(wait=False)

    return mend


def _unstick(scene: Scene, node: Node) -> None:
    """Let killed processes end. What they had sent to their disk reaches it only now."""
    if node.name in scene.stuck:
        scene.cure(node)


def kill_worker(scene: Scene, node: Node) -> Mend | None:
    if node.process is None:
        return None
    send(signal.SIGKILL, scene.worker_pids(node))
    return nothing_to_mend


def kill_daemon(scene: Scene, node: Node) -> Mend | None:
    if node.process is None:
        return None
    os.kill(node.process.pid, signal.SIGKILL)
    _unstick(scene, node)
    node.await_exit()
    scene.frozen.discard(node.name)
    return _restart(scene, node)


def kill_node(scene: Scene, node: Node) -> Mend | None:
    if node.process is None:
        return None
    os.killpg(node.process.pid, signal.SIGKILL)
    _unstick(scene, node)
    node.kill()
    scene.frozen.discard(node.name)
    return _restart(scene, node)


def kill_both(scene: Scene, node: Node) -> Mend | None:
    other = scene.pair.other(node)
    struck = [kill_node(scene, node), kill_node(scene, other)]
    return _restart(scene, other, node) if any(struck) else None


def stop_node(scene: Scene, node: Node) -> Mend | None:
    if not scene.answers(node):
        return None
    node.stop()
    return _restart(scene, node)


def stop_both(scene: Scene, node: Node) -> Mend | None:
    running = [each for each in (node, scene.pair.other(node)) if scene.answers(each)]
    for each in running:
        each.begin_stop()
    for each in running:
        each.await_exit()
    return _restart(scene, *reversed(running)) if running else None


def freeze_worker(scene: Scene, node: Node) -> Mend | None:
    if node.process is None:
        return None
    pids = scene.worker_pids(node)
    send(signal.SIGSTOP, pids)
    return lambda: send(signal.SIGCONT, pids)


def freeze_daemon(scene: Scene, node: Node) -> Mend | None:
    process = node.process
    if process is None:
        return None
    os.kill(process.pid, signal.SIGSTOP)
    scene.frozen.add(node.name)

    def mend() -> None:
        if node.process is process:
            os.kill(process.pid, signal.SIGCONT)
            scene.frozen.discard(node.name)

    return mend


def freeze_node(scene: Scene, node: Node) -> Mend | None:
    process = node.process
    if process is None:
        return None
    node.freeze()
    scene.frozen.add(node.name)

    def mend() -> None:
        if node.process is process:
            node.thaw()
            scene.frozen.discard(node.name)

    return mend


def cut(scene: Scene, node: Node) -> Mend | None:
    scene.wire.cut()
    return nothing_to_mend


def part(scene: Scene, node: Node) -> Mend | None:
    scene.wire.part()
    return scene.wire.heal


def disconnect(scene: Scene, node: Node) -> Mend | None:
    if not scene.answers(node):
        return None
    # One that gets no answer in time may have been carried out all the same.
    scene.order(node, "disconnect", VOLUME)
    process = node.process

    def mend() -> None:
        # A daemon that was started anew connects by itself.
        if node.process is process and scene.answers(node):
            wait_for(lambda: scene.order(node, "connect", VOLUME), what="it connects again")

    return mend


def _afflict(
    scene: Scene, node: Node, begin: Callable[[], None], cure: Mend, *, is_stuck: bool = False
) -> Mend | None:
    """Begin a fault of the node's disks, unless they have one already."""
    if node.name in scene.cures:
        return None
    scene.cures[node.name] = cure
    scene.snapshots.afflicted.add(node.name)
    if is_stuck:
        scene.stuck.add(node.name)
    begin()

    def mend() -> None:
        if scene.cures.get(node.name) is cure:
            scene.cure(node)

    return mend


def hang_disk(scene: Scene, node: Node) -> Mend | None:
    device = scene.hardware[node.name].device

    def hold() -> None:
        for kind in KINDS:
            device.hold(kind)

    return _afflict(scene, node, hold, device.release, is_stuck=True)


def slow_disk(scene: Scene, node: Node) -> Mend | None:
    device = scene.hardware[node.name].device
    slow_down = partial(device.slow_down, "write", SLOW_WRITE_S)
    return _afflict(scene, node, slow_down, device.heal, is_stuck=True)


def freeze_state(scene: Scene, node: Node) -> Mend | None:
    state = scene.hardware[node.name].state
    return _afflict(scene, node, state.freeze, state.thaw, is_stuck=True)


def fill_state(scene: Scene, node: Node) -> Mend | None:
    state = scene.hardware[node.name].state
    return _afflict(scene, node, state.fill, state.make_room)


def lose_carrier(scene: Scene, node: Node) -> Mend | None:
    hardware = scene.hardware[node.name]
    hardware.unplug()
    return hardware.plug


def fill_disk(scene: Scene, node: Node) -> Mend | None:
    if node.disk_folder is None or node.name in scene.cures or not node.backing().exists():
        return None
    if scene.calm and scene.clients:
        # Otherwise the export may be out of reach or being rolled back, and this would wait.
        _make_holes(scene)
    if (hardware := scene.hardware.get(node.name)) is not None:
        return _afflict(scene, node, hardware.backing.fill, hardware.backing.make_room)
    return _afflict(scene, node, partial(fill_up, node, ROOM_BYTES), partial(make_room, node))


def _make_holes(scene: Scene) -> None:
    """Zero every other mebibyte through the export, so that later writes there need room again."""
    handle = _connected(scene.primary)
    if handle is None:
        return  # it was just started again, and does not listen yet or is primary no more
    ledger = scene.ledger
    step = (1 << 20) // ledger.block_bytes
    open_version = None
    try:
        for first in range(0, ledger.block_count, 2 * step):
            open_version = ledger.begin(first, step, zeroes=True)
            handle.zero(step * ledger.block_bytes, first * ledger.block_bytes)
            ledger.acknowledge(open_version)
            open_version = None
        handle.shutdown()
    except libnbd.load().Error:
        # Under an engine, the primary may be about to step down because of an earlier fault.
        if scene.voters is None or not (handle.aio_is_dead() or handle.aio_is_closed()):
            raise
    finally:
        if open_version is not None:
            ledger.leave_open(open_version)


def _connected(node: Node) -> Any | None:
    nbd = libnbd.load()
    handle = nbd.NBD()
    try:
        handle.connect_uri(node.uri())
    except nbd.Error:
        return None
    return handle


def switch_roles(scene: Scene, node: Node) -> Mend | None:
    old, new = scene.primary, scene.secondary
    if not scene.answers(old) or not scene.answers(new):
        return None
    if not scene.order(old, "demote", VOLUME, "--drop-clients"):
        return None
    scene.promote(new)
    return nothing_to_mend


def fail_over(scene: Scene, node: Node) -> Mend | None:
    """Kill the primary and promote the other, as an operator may who knows that it is dead.

    He may vouch only if it had not gone on alone before. That is looked at while the primary is
    stopped, so that it cannot change.
    """
    dead, survivor = scene.primary, scene.secondary
    if not scene.answers(dead) or not scene.answers(survivor):
        return None
    dead.freeze()
    if not is_in_sync(survivor.volume(VOLUME)):
        dead.thaw()
        return None
    dead.kill()
    survivor.wait_alone(VOLUME)
    wait_for(
        lambda: scene.promote(survivor, "--peer-dead", dead.name),
        what=f"{survivor.name} is promoted",
    )
    return _restart(scene, dead)


def roll_back(scene: Scene, node: Node) -> Mend | None:
    victim = scene.secondary
    older = victim.backing().read_bytes()
    for client in scene.clients:
        client.wait_acknowledged(WRITES_AFTER_THE_IMAGE)
    return _replace_content(scene, victim, older)


def blank(scene: Scene, node: Node) -> Mend | None:
    return _replace_content(scene, scene.secondary, bytes(SIZE_BYTES))


def _replace_content(scene: Scene, victim: Node, content: bytes) -> Mend | None:
    """Kill a secondary and change its backing in place. It returns before any other fault begins.

    A fault on the primary meanwhile could take the only replica.
    """
    scene.snapshots.afflicted.add(victim.name)
    victim.kill()
    with victim.backing().open("r+b") as backing:
        backing.write(content)
        os.fsync(backing.fileno())
    victim.start(wait=False)
    victim.wait_answering()

    def is_open() -> bool:
        volume = victim.volume(VOLUME)
        if (volume["problem"] or {}).get("code") == "BACKING_FOREIGN":
            scene.order(victim, "volume", "adopt", VOLUME, "--discard", "--confirm", VOLUME)
        return is_in_sync(volume)

    wait_for(is_open, WELL_DEADLINE_S, f"{victim.name} is in sync again")
    return nothing_to_mend


def run_clone(scene: Scene, node: Node) -> Mend | None:
    """Start a copy of the node. It must never get to a handshake, whatever befalls the real one."""
    stack = scene.pair.mounts.enter_context(contextlib.ExitStack())
    clone = stack.enter_context(clone_of(node, scene.pair.folder / "clone"))
    other = scene.pair.other(node)
    clone.peer = (other.name, other.peer_port)  # around the proxy, so that no cut link shields it
    clone.failover = ()  # only its connections are under test here
    _part_snapshots(clone)
    clone.write_config()
    clone.start()

    def mend() -> None:
        with stack:
            if has_shaken_hands(clone):
                raise TortureFailed(f"{other.name} has shaken hands with a clone of {node.name}")

    return mend


def _part_snapshots(clone: Node) -> None:
    """Keep a copy from the real node's snapshots, which another machine could not reach."""
    volumes = []
    for volume in clone.volumes:
        options = [each for each in volume.options if not each.startswith("snapshot_dir")]
        volumes.append(replace(volume, options=tuple(options)))
    clone.volumes = tuple(volumes)
    for record in clone.state_dir.glob("volumes/*.snapshot-dir"):
        record.unlink()


def _voter_of(scene: Scene, node: Node) -> int:
    return scene.pair.nodes.index(node)


def kill_machine(scene: Scene, node: Node) -> Mend | None:
    restart_voter, restart_node = kill_voter(scene, node), kill_node(scene, node)

    def mend() -> None:
        restart_voter()
        if restart_node is not None:
            restart_node()

    return mend


def take_over(scene: Scene, node: Node) -> Mend | None:
    """Kill the primary's machine. The status has promised that the other node then serves."""
    survivor = scene.secondary
    mend = kill_machine(scene, scene.primary)
    survivor.wait_primary(VOLUME)
    scene.primary = survivor
    return mend


def kill_voter(scene: Scene, node: Node) -> Mend:
    number = _voter_of(scene, node)
    scene.voters.kill(number)
    return lambda: scene.voters.start(number)


def kill_voters(scene: Scene, node: Node) -> Mend:
    scene.voters.kill()
    return scene.voters.start


def freeze_voter(scene: Scene, node: Node) -> Mend:
    number = _voter_of(scene, node)
    scene.voters.send_signal(signal.SIGSTOP, number)
    return lambda: scene.voters.send_signal(signal.SIGCONT, number)


def freeze_voters(scene: Scene, node: Node) -> Mend:
    """A swap that is sent meanwhile takes effect late."""
    scene.voters.send_signal(signal.SIGSTOP)
    return lambda: scene.voters.send_signal(signal.SIGCONT)


def wipe_voters(scene: Scene, node: Node) -> Mend:
    scene.voters.wipe()
    return nothing_to_mend


FAULTS: dict[Kind, Fault] = {
    Kind.KILL_WORKER: kill_worker,
    Kind.KILL_DAEMON: kill_daemon,
    Kind.KILL_NODE: kill_node,
    Kind.KILL_BOTH: kill_both,
    Kind.STOP_NODE: stop_node,
    Kind.STOP_BOTH: stop_both,
    Kind.FREEZE_WORKER: freeze_worker,
    Kind.FREEZE_DAEMON: freeze_daemon,
    Kind.FREEZE_NODE: freeze_node,
    Kind.CUT: cut,
    Kind.PART: part,
    Kind.DISCONNECT: disconnect,
    Kind.FILL_DISK: fill_disk,
    Kind.SWITCH: switch_roles,
    Kind.FAIL_OVER: fail_over,
    Kind.KILL_MACHINE: kill_machine,
    Kind.TAKE_OVER: take_over,
    Kind.KILL_VOTER: kill_voter,
    Kind.KILL_VOTERS: kill_voters,
    Kind.FREEZE_VOTER: freeze_voter,
    Kind.FREEZE_VOTERS: freeze_voters,
    Kind.WIPE_VOTERS: wipe_voters,
    Kind.ROLL_BACK: roll_back,
    Kind.BLANK: blank,
    Kind.HANG_DISK: hang_disk,
    Kind.SLOW_DISK: slow_disk,
    Kind.FREEZE_STATE: freeze_state,
    Kind.FILL_STATE: fill_state,
    Kind.LOSE_CARRIER: lose_carrier,
    Kind.CLONE: run_clone,
}
