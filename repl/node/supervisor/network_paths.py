"""Probes the paths to each peer that has several addresses, and keeps the volumes on the best.

`repl.link.paths` judges the probes. A change of path is an ordinary reconnection.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from repl.api import copies
from repl.api.schema import PathStatus, VolumeStatus
from repl.api.status import is_peer_in_sync, is_verify_awaited, rollback_of
from repl.config.addresses import Address
from repl.config.settings import Config, PeerSettings
from repl.link.paths import Path, PathState, PeerPaths
from repl.link.probe import probe
from repl.messages.sanitize import escaped
from repl.node.supervisor.volumes import SupervisedVolumes
from repl.node.tasks import Tasks, set_within
from repl.system.damping import Damper

#: The pause between two rounds of probes is `peer_timeout_s`, within these bounds.
PAUSE_S_MIN: Final = 0.5
PAUSE_S_MAX: Final = 5.0
#: A path that has failed once must answer for so many pauses before volumes return to it.
HOLD_PAUSES: Final = 12
#: How often a volume that is changing its path is looked at.
LOOK_S: Final = 0.2


class _Use(NamedTuple):
    """A volume's connection on a path."""

    volume: str
    peer: str
    remote: str
    path: Path


class NetworkPaths:
    """The paths from this node. `emit` takes an event's code, text and fields."""

    def __init__(
        self,
        config: Callable[[], Config],
        volumes: SupervisedVolumes,
        is_removed: Callable[[str], bool],
        emit: Callable[..., None],
    ) -> None:
        self._config = config
        self._volumes = volumes
        self._is_removed = is_removed
        self._emit = emit
        self._peers: dict[str, PeerPaths] = {}
        #: By volume and peer. A new connection may end up on the same path again.
        self._returns = defaultdict[tuple[str, str], Damper](Damper)
        #: By peer and volume: the path on which it was last seen.
        self._last_used: dict[str, dict[str, Path]] = {}
        self._has_new_addresses = asyncio.Event()
        self._has_probed = asyncio.Event()
        self._tasks = Tasks()

    def open(self) -> None:
        self.reconfigure(self._config())
        self._tasks.start(self._keep_probing(), "probe the network paths", essential=True)
        self._tasks.start(self._keep_returning(), "return to better paths", essential=True)

    async def close(self) -> None:
        await self._tasks.close()

    def reconfigure(self, config: Config) -> None:
        """Follow the peers' addresses."""
        self._peers = {name: each for name, each in self._peers.items() if name in config.peers}
        for name, peer in config.peers.items():
            if len(peer.addresses) > 1 or name in self._peers:
                known = self._peers.setdefault(name, PeerPaths())
                before = known.paths
                known.configure(peer.addresses)
                if known.paths != before:
                    self._has_new_addresses.set()

    def ranked(self, peer: PeerSettings) -> list[Address]:
        """Return a peer's addresses in the order in which to dial them."""
        paths = self._peers[peer.name].ranked() if peer.name in self._peers else []
        return [each.address for each in paths] or list(peer.addresses)

    def to_leave(self, peer: str) -> list[Address]:
        """Return the addresses whose connections are to be replaced."""
        known = self._peers.get(peer) or PeerPaths()
        return [each.address for each in known.paths if known.should_leave(each)]

    def find(self, peer: str, remote: str) -> Path | None:
        """Return a connection's path; None if that is unknown, or the peer has only one."""
        return self._peers[peer].find(remote) if peer in self._peers else None

    def answering(self) -> dict[str, str]:
        """Return the best address of each peer that has answered the last round of probes."""
        return {
            name: str(paths[0].address)
            for name, known in self._peers.items()
            if known.is_reachable and (paths := known.ranked())
        }

    @property
    def _pause_s(self) -> float:
        return min(max(self._config().timeouts.peer_timeout_s, PAUSE_S_MIN), PAUSE_S_MAX)

    @property
    def _hold_s(self) -> float:
        return HOLD_PAUSES * self._pause_s

    def _uses(self) -> Iterator[_Use]:
        for name, worker in self._volumes.workers.items() if self._peers else ():
            for each in worker.last_volume().get("connections", ()):
                if path := self.find(each["peer"], each["remote"]):
                    yield _Use(name, each["peer"], each["remote"], path)

    # Probing.

    async def _keep_probing(self) -> None:
        while True:
            self._has_new_addresses.clear()
            self._forget_unused()
            await asyncio.gather(*(self._probe(*each) for each in self._peers.items()))
            self._has_probed.set()
            is_in_doubt = any(each.is_in_doubt for each in self._peers.values())
            pause_s = PAUSE_S_MIN if is_in_doubt else self._pause_s
            await set_within(self._has_new_addresses, pause_s if self._peers else None)

    def _forget_unused(self) -> None:
        used = {each.path for each in self._uses()}
        for name, known in list(self._peers.items()):
            known.former = [each for each in known.former if each in used]
            if len(known.paths) < 2 and not known.former:
                del self._peers[name]
        for volume, peer in list(self._returns):
            if volume not in self._volumes.workers:
                del self._returns[volume, peer]

    async def _probe(self, peer: str, known: PeerPaths) -> None:
        config = self._config()
        has_tls = config.tls is not None
        timeout_s = config.timeouts.connect_timeout_s
        before = {} if self._is_removed(peer) else {each: each.state for each in known.paths}
        probes = {
            each.address: probe(
                config.node.name, peer, each.address, has_tls=has_tls, timeout_s=timeout_s
            )
            for each in before
        }
        results = await asyncio.gather(*probes.values())
        known.on_round(dict(zip(probes, results, strict=True)), time.monotonic(), self._hold_s)
        self._note_changes(peer, known)
        for path, state in before.items():
            if path.state is not state:
                self._tell(peer, path, state)
        self._volumes.rank_paths(
            {
                name: [str(path.address) for path in each.ranked()]
                for name, each in self._peers.items()
            }
        )
        if known.is_reachable and any(each.state is PathState.DOWN for each in known.paths):
            self._leave_dead_paths(peer)

    def _note_changes(self, peer: str, known: PeerPaths) -> None:
        before = self._last_used.pop(peer, {})
        if not (known.is_reachable and self._is_chooser(peer)):
            return
        # A volume's replication comes before its forwarding, and counts.
        uses = reversed(list(self._uses()))
        present = {each.volume: each.path for each in uses if each.peer == peer}
        for volume in before.keys() & present.keys():
            known.on_changed(before[volume], present[volume], time.monotonic(), self._hold_s)
        kept = {name: path for name, path in before.items() if name in self._volumes.workers}
        self._last_used[peer] = kept | present

    def _is_chooser(self, peer: str) -> bool:
        """Return whether this node dials first. If both nodes chose, they could disagree."""
        return self._config().node.name < peer

    def _tell(self, peer: str, path: Path, before: PathState) -> None:
        subject = f"the path to {peer} at {path.address}"
        fields = {"peer": peer, "address": str(path.address)}
        if path.state is PathState.DOWN or before is PathState.UP:
            self._emit("PATH_DOWN", f"{subject} has failed: {path.last_miss.why}", **fields)
        elif path.state is PathState.UP and before is not PathState.UNKNOWN:
            self._emit("PATH_UP", f"{subject} has recovered", **fields)

    # Moving the volumes.

    def _leave_dead_paths(self, peer: str) -> None:
        """An idle connection survives the loss of large packets, until a client needs it."""
        for use in set(self._uses()):
            # An incoming connection may work although this node cannot dial that way.
            is_affected = use.remote == str(use.path.address) or use.path.last_miss.ping_bytes
            if use.peer == peer and use.path.state is PathState.DOWN and is_affected:
                self._volumes.workers[use.volume].leave_path(peer, use.remote)

    async def _keep_returning(self) -> None:
        while True:
            await self._has_probed.wait()
            self._has_probed.clear()
            for use in list(filter(self._is_due, self._uses())):
                if use in self._uses() and self._is_due(use):
                    await self._return(use)

    def _is_due(self, use: _Use) -> bool:
        return (
            self._is_chooser(use.peer)
            and use.path.state is not PathState.DOWN
            and self._peers[use.peer].should_leave(use.path)
            and not self._returns[use.volume, use.peer].left_s(time.monotonic(), self._hold_s)
            and not _is_busy(self._volumes.workers[use.volume].last_volume())
        )

    async def _return(self, use: _Use) -> None:
        """Reconnect one volume, and give it the time to be in sync again before the next."""
        worker = self._volumes.workers[use.volume]
        self._returns[use.volume, use.peer].note(time.monotonic(), self._hold_s)
        worker.leave_path(use.peer, use.remote)
        deadline_s = time.monotonic() + self._pause_s
        while time.monotonic() < deadline_s:
            await asyncio.sleep(LOOK_S)
            is_in_sync = all(map(is_peer_in_sync, copies.links(worker.last_volume())))
            if is_in_sync and use not in self._uses():
                return

    # Status.

    def status(self) -> list[PathStatus]:
        """Return `paths` of the node's status."""
        users = defaultdict[Path, set[str]](set)
        for use in self._uses():
            users[use.path].add(use.volume)
        return [
            self._status_of(name, path, sorted(users[path]))
            for name, known in sorted(self._peers.items())
            if len(known.paths) > 1 and not self._is_removed(name)
            for path in known.paths
        ]

    def _status_of(self, peer: str, path: Path, volumes: list[str]) -> PathStatus:
        state = path.state if self._peers[peer].is_reachable else PathState.UNKNOWN
        is_recovering = state is PathState.RECOVERING
        has_failed = is_recovering or state is PathState.DOWN
        left_s = round(path.failures.left_s(time.monotonic(), self._hold_s), 1)
        return {
            "peer": peer,
            "address": str(path.address),
            "state": state.value,
            "volumes": volumes,
            "why": escaped(path.last_miss.why) if has_failed else "",
            "is_flapping": is_recovering and path.is_flapping,
            "recovers_in_s": left_s if is_recovering else None,
            "ping_bytes": path.last_miss.ping_bytes if has_failed else 0,
        }


def _is_busy(volume: VolumeStatus) -> bool:
    """Return whether a reconnection would interrupt an operation. A resync just continues."""
    return is_verify_awaited(volume) or bool(volume.get("growth") or rollback_of(volume))
