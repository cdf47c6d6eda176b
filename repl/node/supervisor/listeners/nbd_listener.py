"""The NBD listener: grants, holds or refuses each client, then passes its socket to the worker.

`nbdserver` runs the negotiation. This module decides the replies to GO, INFO, EXPORT_NAME and LIST.
It must never grant an export unless the worker reports that it serves or forwards.

It must also never turn a restart into an error for the client. A client is refused only for a cause
that an operator must change, such as the volume being secondary. Otherwise it is held until the
worker has decided, or is disconnected so that it reconnects.

| The volume | GO |
|---|---|
| is served | granted |
| has `export = "any"`, and the peer does not refuse | granted once the worker accepts clients |
| waits to resume its role after a restart | held |
| has a worker that is being restarted or hangs | held up to `WORKER_WAIT_S`, then disconnected |
| is secondary, or cannot be opened | refused with the reason; held if when_secondary = "hold" |
| is stopped | the same, but a block device is never held |
| is being rolled back or restored | held |
| is being created | held up to `WORKER_WAIT_S`, then refused; granted on the socket for mkfs |
| is still to be filled by `create --from` | refused |
| has a holder, whose device connects to the peer port instead | refused |
| is a standby | granted read-only, on either node: the snapshot of the backup that it holds |

For a block device (`DEVICE_SIGNATURE`), the row for `export = "any"` does not apply. A snapshot,
`VOLUME@NAME`, is granted if this node holds it, unless the primary has another of that name.
"""

from __future__ import annotations

import base64
import contextlib
import dataclasses
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Final, cast

from nbdserver import terms
from nbdserver.admission import Credentials, Signature, TlsMode, refusal
from nbdserver.export import ExportInfo, Refusal
from nbdserver.handshake import Agreed
from nbdserver.limits import Limits
from nbdserver.protocol import Info, Option, Reply
from nbdserver.server import Server
from nbdserver.tls import TlsServerFiles
from repl.api import standby
from repl.api.commands import SnapshotExport
from repl.api.schema import NegotiationStatus, VolumeStatus
from repl.api.snapshots import export_description
from repl.config.settings import Config
from repl.core.model.snapshot_index import RESTORED
from repl.messages.errors import ReplError
from repl.messages.fences import describe_hold
from repl.node.contexts import contexts_of, contexts_of_snapshot
from repl.node.ipc import Message
from repl.node.logs import logger
from repl.node.supervisor.listeners.waiting_clients import Refusals
from repl.node.supervisor.workers.worker_process import WorkerProcess

#: How long a client is held for a restarting or hung worker before it is disconnected.
WORKER_WAIT_S: Final = 10.0
#: A held client is re-evaluated this often, even without a status update from the worker.
HOLD_RECHECK_S: Final = 5.0
CREATION_RECHECK_S: Final = 0.05
#: The most bytes that a client may send before negotiation ends. They are passed to the worker as
#: base64 and must fit in one channel message.
LEFTOVER_BYTES_MAX: Final = 64 << 10
#: The handshake of `replctl attach`, `replctl mount` and a remote device, in every release. These
#: block devices are never forwarded, or a filesystem could be mounted on both nodes. Their
#: processes outlive an upgrade, so they cannot be asked to announce themselves in a new way.
DEVICE_SIGNATURE: Final = Signature((Option.GO,), frozenset({Info.BLOCK_SIZE}))

#: Takes a volume, and a snapshot's name and id. Raises ReplError if the name has passed on.
ConfirmSnapshot = Callable[[str, str, str], Awaitable[None]]


def _tls_files(config: Config) -> TlsServerFiles | None:
    """Return the files for TLS with NBD clients, or None if that is off."""
    if config.nbd.tls is TlsMode.OFF:
        return None
    assert config.tls is not None, "the configuration requires a [tls] table"
    authority = config.tls.authority if config.nbd.tls_verify_clients else ""
    return TlsServerFiles(config.tls.certificate, config.tls.key, authority)


def mkfs_socket_path(control: str) -> str:
    """Return where the daemon with this control socket admits the mkfs of its new volumes.

    A handshake cannot identify mkfs, because a user's program may negotiate in the same way.
    """
    return f"{control.removesuffix('.sock')}.mkfs"


class _MkfsLookup:
    """The `Lookup` of the socket for mkfs."""

    def __init__(self, listener: NbdListener) -> None:
        self.find = partial(listener.find, is_mkfs=True)
        self.list = listener.list


class NbdListener:
    """The NBD listener. It negotiates with clients on each socket passed to `serve`."""

    def __init__(
        self,
        config: Config,
        workers: Mapping[str, WorkerProcess],
        proxy_lost: Callable[[str], None] | None = None,
        on_client: Callable[[Credentials], None] = lambda _client: None,
        is_former: Callable[[str], bool] = lambda _name: False,
        confirm_snapshot: ConfirmSnapshot | None = None,
    ) -> None:
        """Set up the listener without accepting clients yet.

        `proxy_lost` is called with a message when a TLS proxy process ends unexpectedly.
        `on_client` is called for each client that may use the volume that it asks for.
        `is_former` says whether another volume has got the name of a volume on this node.
        """
        self._on_client = on_client
        self._is_former = is_former
        self._confirm_snapshot = confirm_snapshot
        self._config = config
        self._node_name = config.node.name
        self._workers = workers
        limits, files = negotiation_limits(config), _tls_files(config)
        self._server = Server(self, self._on_agreed, limits, config.nbd.tls, files, proxy_lost)
        self._mkfs_server = Server(_MkfsLookup(self), self._on_mkfs_agreed, limits)
        self._log = logger("nbd")
        #: Both are keyed by volume name.
        self._held: Counter[str] = Counter()
        self._refusals: dict[str, Refusals] = {}

    def reconfigure(self, config: Config) -> None:
        """Apply a new configuration to the clients that negotiate from now on."""
        self._config = config
        for server in (self._server, self._mkfs_server):
            server.set_limits(negotiation_limits(config))
        if (files := _tls_files(config)) is not None:
            self._server.use_tls_files(files)

    @property
    def _hold_secondary(self) -> bool:
        return self._config.nbd.when_secondary == "hold"

    async def serve(self, listening: socket.socket) -> None:
        """Accept clients on a listening socket until cancelled, then close it."""
        try:
            await self._server.adopt(listening)
        finally:
            if listening in self._server.sockets:
                self._server.sockets.remove(listening)
            listening.close()

    async def serve_mkfs(self, listening: socket.socket) -> None:
        """Accept the clients that need not wait for a creation to end, until cancelled."""
        await self._mkfs_server.adopt(listening)

    async def close(self) -> None:
        """Stop accepting and disconnect clients in negotiation. Workers keep their clients."""
        await self._server.stop()
        await self._mkfs_server.stop()

    async def end_tls(self) -> None:
        """Stop the TLS proxies. Call it after the workers have disconnected their clients."""
        await self._server.end_tls()

    def totals(self) -> NegotiationStatus:
        """Return the negotiation counters, and current handshake, held-client and proxy counts."""
        counters = cast(NegotiationStatus, dataclasses.asdict(self._server.counters))
        return counters | {
            "handshakes": self._server.handshakes,
            "held": self._server.held,
            "tls_proxies": len(self._server.tls_proxy_pids),
        }

    def held(self, volume: str) -> int:
        """Return how many clients are held until the volume is served."""
        return self._held[volume]

    def is_retried(self, volume: VolumeStatus) -> bool:
        """Return whether a client keeps requesting the volume and would still be refused."""
        refuses = not volume["serving"] or volume["clients"] >= self._config.nbd.limits.clients
        found = self._refusals.get(volume["name"])
        return refuses and found is not None and found.is_retrying

    # The `nbdserver.server.Lookup` interface.

    async def find(
        self, name: str, option: Option, client: Credentials, *, is_mkfs: bool = False
    ) -> ExportInfo | Refusal:
        """Return the export or a refusal, holding the client until that is decided.

        Raises TimeoutError if the worker does not respond for `WORKER_WAIT_S`.
        """
        name, at, snapshot = name.partition("@")
        worker = self._worker(name)
        if worker is None:
            return Refusal(
                Reply.ERR_UNKNOWN, f"{self._node_name} has no volume {name or 'as its default'}"
            )
        refused = refusal(client, self._config.volumes[worker.name].clients)
        if refused is not None:
            return refused
        if at and self._is_former(worker.name):
            why = f"{self._node_name} has only the snapshots of an earlier {worker.name}"
            return Refusal(Reply.ERR_UNKNOWN, why)
        if at:
            return await _snapshot_export(worker, snapshot, self._confirm_snapshot)
        if self._config.volumes[worker.name].is_copying:
            return Refusal(Reply.ERR_POLICY, f"{worker.name} is still being copied or restored")
        begins = option in (Option.GO, Option.EXPORT_NAME)
        is_device = client.signature == DEVICE_SIGNATURE
        if worker.gate.is_closing and not is_device:
            return Refusal(Reply.ERR_POLICY, f"{worker.name} is being removed or renamed")
        if not (is_mkfs or await self._await_creation(worker, is_device)):
            return Refusal(Reply.ERR_POLICY, f"{worker.name} is still being created")
        self._on_client(client)
        self._held[worker.name] += 1
        try:
            decision = await self._await_decision(worker, begins=begins, is_device=is_device)
        finally:
            self._held -= Counter([worker.name])  # which drops a count of 0
        if followed := worker.last_volume().get("standby"):
            name = standby.snapshot_name(followed["backup"])
            return await _snapshot_export(worker, name, is_named=False)
        if begins and isinstance(decision, Refusal):
            self._refusals = {n: each for n, each in self._refusals.items() if each.is_recent}
            if self._refusals.setdefault(worker.name, Refusals()).add():
                # libnbd does not show the text of a refusal to its user.
                self._log.info("Refused a client.", volume=worker.name, why=decision.message)
        elif begins:
            self._refusals.pop(worker.name, None)
        return decision

    async def _await_creation(self, worker: WorkerProcess, is_device: bool) -> bool:
        """Hold a client until a creation can no longer be undone. Return False if that lasts."""
        left_s = WORKER_WAIT_S
        while (volume := self._config.volumes.get(worker.name)) and volume.is_creating:
            if is_device and worker.gate.has_earlier_device:
                break
            if left_s <= 0:
                return False
            left_s -= await worker.changed(CREATION_RECHECK_S)
        return volume is not None and self._workers.get(worker.name) is worker

    async def _await_decision(
        self, worker: WorkerProcess, *, begins: bool, is_device: bool
    ) -> ExportInfo | Refusal:
        waits_left_s = WORKER_WAIT_S
        while True:
            if worker.is_responsive:
                waits_left_s = WORKER_WAIT_S
                decision = self._decide(worker, begins=begins, is_device=is_device)
                if decision is not None:
                    return decision
                await worker.changed(HOLD_RECHECK_S)
            elif (stopped := worker.why_stopped) is not None:
                # A device must not wait for the volume: its users could not be stopped meanwhile.
                if is_device or not self._hold_secondary or worker.name not in self._workers:
                    advice = stopped.advice
                    return Refusal(Reply.ERR_UNKNOWN, f"{stopped.what.rstrip('.')}; {advice}")
                await worker.changed(HOLD_RECHECK_S)
            else:
                if waits_left_s <= 0:
                    raise TimeoutError(f"the worker of {worker.name} is not up")
                waits_left_s -= await worker.changed(waits_left_s)

    async def list(self, client: Credentials) -> Sequence[tuple[str, str]]:
        """Return the name and description of each volume that this client may use."""
        return [
            (name, self._description(worker.last_volume()))
            for name, worker in self._workers.items()
            if refusal(client, self._config.volumes[name].clients) is None
        ]

    def _worker(self, name: str) -> WorkerProcess | None:
        if not name and len(self._workers) == 1:
            return next(iter(self._workers.values()))
        return self._workers.get(name)

    def _decide(
        self, worker: WorkerProcess, *, begins: bool, is_device: bool
    ) -> ExportInfo | Refusal | None:
        """Return the reply that the worker's last status calls for, or None to hold the client."""
        volume = worker.last_volume()
        if begins and (holder := volume.get("holder")) and not volume.get("resume_pending"):
            return Refusal(Reply.ERR_POLICY, f"{worker.name} is {describe_hold(holder['node'])}")
        export = volume["export"]
        forwarding = volume.get("forwarding")
        may_forward = forwarding is not None and forwarding["refusal"] is None and not is_device
        is_accepted = forwarding is not None and forwarding["accepts"]
        is_granted = export["serving"] or (may_forward and is_accepted)
        if begins and is_granted and volume["clients"] >= self._config.nbd.limits.clients:
            self._server.counters.turned_away("clients")
            message = f"{volume['clients']} clients are attached to {worker.name}, the limit"
            return Refusal(Reply.ERR_POLICY, message)
        if is_granted:
            return ExportInfo(
                name=worker.name,
                size_bytes=volume["size_bytes"],
                read_only=bool(export.get("read_only", False)),
                can_multi_conn=bool(export.get("can_multi_conn", False)),
                description=self._description(volume),
                can_fast_zero=True,
                contexts=contexts_of(peer["name"] for peer in volume["peers"]),
            )
        is_awaited = may_forward or export.get("pending") or self._hold_secondary
        if is_awaited and not volume.get("standby"):
            return None
        message = self._description(volume)
        if forwarding is not None and is_device:
            message += (
                "; a client that negotiates like `replctl attach` is never forwarded: connect to "
                "the primary, or, with libnbd, leave structured replies on"
            )
        elif forwarding is not None and forwarding["refusal"] is not None:
            message += f"; it cannot forward: {forwarding['refusal']['why']}"
        return Refusal(Reply.ERR_POLICY, message)

    def _description(self, volume: VolumeStatus) -> str:
        """Describe in one line the volume's state on this node, and name its primary if known."""
        name, export, problem = volume["name"], volume["export"], volume["problem"]
        if problem is not None:
            return f"{name} is not available on {self._node_name}: {problem['what']}"
        if followed := volume.get("standby"):
            return f"{name} is a read-only standby of {followed['source']}"
        if export["serving"]:
            return f"{name} is primary on {self._node_name}"
        if export.get("pending"):
            return f"{name} is about to resume its role on {self._node_name}: {export['reason']}"
        primary = export["primary"]
        here = f"{name} is {volume['role']} on {self._node_name}"
        if primary is None or primary == self._node_name:
            reason = export["reason"]
            return f"{here}; {'no node is known to be primary' if reason == here else reason}"
        return f"{here}; its primary is {primary}"

    # After negotiation.

    def _on_agreed(
        self, sock: socket.socket, agreed: Agreed, client: str, wire: socket.socket | None
    ) -> None:
        # From here on the worker counts and limits its clients.
        self._server.client_gone()
        self._pass_on(sock, agreed, client, wire)

    def _on_mkfs_agreed(
        self, sock: socket.socket, agreed: Agreed, client: str, wire: socket.socket | None
    ) -> None:
        self._mkfs_server.client_gone()
        self._pass_on(sock, agreed, client, wire)

    def _pass_on(
        self, sock: socket.socket, agreed: Agreed, client: str, wire: socket.socket | None
    ) -> None:
        message, name = client_message(agreed, client), agreed.export.name.partition("@")[0]
        with sock, wire or contextlib.nullcontext():
            sockets = [sock] if wire is None else [sock, wire]
            worker = self._workers.get(name)
            if worker is None or not worker.pass_socket(message, *sockets):
                self._log.warning(
                    "Disconnected a client: the worker cannot accept it now.",
                    volume=name,
                    client=client,
                )


def client_message(agreed: Agreed, client: str) -> Message:
    """Return the message that passes a negotiated client to its worker."""
    # A snapshot offers hundreds of contexts, and only the chosen ones matter now.
    export = dataclasses.replace(agreed.export, contexts=agreed.terms.contexts)
    return {
        "kind": "client",
        "peer_name": client,
        "leftover": base64.b64encode(agreed.leftover).decode(),
        "agreed": terms.to_json(export, agreed.terms),
        "primary_only": agreed.signature == DEVICE_SIGNATURE,
    }


async def _snapshot_export(
    worker: WorkerProcess,
    name: str,
    confirm: ConfirmSnapshot | None = None,
    *,
    is_named: bool = True,
) -> ExportInfo | Refusal:
    """Describe `VOLUME@name`, whatever this node's role.

    A suspect copy, or one that no restore has taken, is granted only if the client has named it.
    """
    try:
        found = await worker.run(SnapshotExport(name=name))
        if confirm is not None and found["id"] is not None:
            await confirm(worker.name, name, found["id"])
    except ReplError as error:
        return Refusal(Reply.ERR_UNKNOWN, f"{error.what.rstrip('.')}: {error.why}"[:1000])
    if found["id"] is None:  # the writer of a restore
        return ExportInfo(f"{worker.name}@{name}", found["size_bytes"])
    if found["suspect"] and not is_named:
        why = "this node's copy of its backup is suspect, because its replica has failed"
        return Refusal(Reply.ERR_POLICY, f"Cannot serve {worker.name}: {why}")
    if not is_named and found["kind"] != RESTORED:
        why = f"its snapshot {name} is not of its backup. Delete that, and update the standby"
        return Refusal(Reply.ERR_POLICY, f"Cannot serve {worker.name}: {why}")
    return snapshot_info(worker.name, name, found)


def snapshot_info(volume: str, name: str, found: Message) -> ExportInfo:
    """Return the export of a snapshot, from the result of `SnapshotExport`."""
    return ExportInfo(
        name=f"{volume}@{name}",
        size_bytes=found["size_bytes"],
        read_only=True,
        can_multi_conn=True,
        description=export_description(found["id"], is_suspect=found["suspect"]),
        contexts=contexts_of_snapshot(found["older"]),
    )


def negotiation_limits(config: Config) -> Limits:
    limits = config.nbd.limits
    return dataclasses.replace(limits, waiting_bytes=min(limits.waiting_bytes, LEFTOVER_BYTES_MAX))
