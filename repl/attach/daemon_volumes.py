"""The daemon interfaces of `repl.attach`, implemented over the control socket."""

from __future__ import annotations

import time

from repl.api.client import ACTION_TIMEOUT_S, NODES_AWAY, Client, DelegatedClient
from repl.api.commands import Demote, MetadataDump, Promote
from repl.api.schema import VolumeStatus
from repl.api.status import clients_that_hold, read_node, read_volume
from repl.attach.monitor.history import Generation, Lineage
from repl.config.addresses import Address, parse_address
from repl.messages.errors import Refused, ReplError, from_json

#: How long the daemon may take to notice that a detached device has disconnected.
CLIENT_LEAVES_S = 5.0
POLL_PAUSE_S = 0.1
DATA_LOST = "data-lost"
"""The origin of a generation made by `promote --lose-data`, as the metadata spells it."""


class DaemonVolumes:
    """Implements `repl.attach.mount.daemon.Volumes` and `repl.attach.monitor.reconnect.Daemon`."""

    def __init__(self, client: Client, meant: str = "") -> None:
        """`meant` is the binding of the command that has started this monitor."""
        self._client = client
        self._lineage_client = DelegatedClient(client.socket_path, meant) if meant else client

    def role(self, volume: str) -> str:
        """Return the volume's role. Raises the volume's own error if it could not be opened."""
        fields = self._client.volume_here(volume)
        if isinstance(fields.get("problem"), dict):
            raise from_json(fields["problem"])
        return read_volume(fields)["role"]

    def _replica(self, volume: str) -> VolumeStatus:
        """Return the status of the replica under a local device, even if it is a former volume."""
        try:
            found = read_volume(self._client.volume(volume))
        except ReplError as error:
            if error.code in NODES_AWAY and (former := self._former(volume)):
                return former
            raise
        return (self._former(volume) or found) if "namesake" in found else found

    def _former(self, volume: str) -> VolumeStatus | None:
        volumes = read_node(self._client.status())["volumes"]
        return next((v for v in volumes if v["name"] == volume and v.get("is_former")), None)

    def primaries(self) -> list[str]:
        """Return the volumes of which this node is primary."""
        volumes = read_node(self._client.status())["volumes"]
        return [volume["name"] for volume in volumes if volume["role"] == "primary"]

    def other_clients(
        self, volume: str, own_pid: int, own_clients: int, *, demoting: bool = False
    ) -> list[str]:
        """Return the export's clients other than `own_pid`; see `Volumes.other_clients`."""
        deadline_s = time.monotonic() + CLIENT_LEAVES_S
        while True:
            found = self._replica(volume)
            others = _without(own_pid, own_clients, found, demoting)
            if not others or time.monotonic() > deadline_s:
                return others
            time.sleep(POLL_PAUSE_S)

    def promote(self, volume: str, peer_dead: str | None) -> None:
        promotion = Promote(peer_dead=peer_dead, lose_data=False, accept_half_copied=False)
        self._client.run(promotion, volume)

    def demote(self, volume: str, timeout_s: float = ACTION_TIMEOUT_S) -> None:
        deadline_s = time.monotonic() + CLIENT_LEAVES_S
        while True:
            try:
                self._client.run(Demote(drop_clients=False), volume, timeout_s)
                return
            except Refused as refusal:
                if refusal.code != "DEMOTE_CLIENTS" or time.monotonic() > deadline_s:
                    raise
            time.sleep(POLL_PAUSE_S)

    def address(self, volume: str) -> str:
        """Return where this node reaches the exports: the Unix socket, else `HOST:PORT`."""
        nbd = read_node(self._client.status())["nbd"]
        if nbd["socket"] is not None:
            return nbd["socket"]
        if nbd["listen"] is not None:
            return _local(nbd["listen"])
        raise Refused(
            f"{volume} cannot be attached: the daemon does not say where it serves NBD.",
            "it has neither [nbd] socket nor [nbd] listen, or is of an older version",
            "set socket in the [nbd] table of the configuration",
            code="ATTACH_IMPOSSIBLE",
        )

    def lineage(self, volume: str) -> Lineage:
        """Return the volume's lineage on this node. Raises ReplError."""
        reply = self._lineage_client.run(MetadataDump(), volume)
        # From now on the lineage tells the volume. A binding might not outlast the daemon.
        self._lineage_client = self._client
        facts = reply.get("metadata", {}).get("facts", {})
        try:
            entries = [
                Generation(
                    int(entry["id"]),
                    int(entry["primary"]),
                    entry["origin"] == DATA_LOST,
                    entry.get("holder", ""),
                )
                for entry in facts["lineage"]
            ]
            return Lineage(int(facts["node_id"]), entries)
        except (KeyError, TypeError, ValueError) as error:
            raise _not_understood(volume) from error

    def generation(self, volume: str) -> int:
        """Return the current generation's id while this node is primary, else 0."""
        found = self._replica(volume)
        if found["role"] != "primary":
            return 0
        try:
            return int(found["generation"]["id"] or "0", 16)
        except ValueError as error:
            raise _not_understood(volume) from error


def _without(own_pid: int, own_clients: int, volume: VolumeStatus, demoting: bool) -> list[str]:
    """Return the names of a primary's clients without those of this process."""
    if volume["role"] != "primary":
        return []
    names = clients_that_hold(volume) if demoting else volume["client_names"]
    others = [name for name in names if name.partition(" (")[0] != f"unix pid {own_pid}"]
    if len(others) == len(names) <= own_clients:
        others = []
    if not demoting and (forwarding := volume.get("forwarding")) and forwarding["peer_clients"]:
        others += [f"{forwarding['peer_clients']} on {peer['name']}" for peer in volume["peers"]]
    return others


def _local(listen: str) -> str:
    """Return the address by which this node reaches its own listener."""
    try:
        address = parse_address(listen)
    except ValueError:
        return listen
    if not address.is_wildcard:
        return listen
    return str(Address("::1" if ":" in address.host else "127.0.0.1", address.port))


def _not_understood(volume: str) -> ReplError:
    return ReplError(
        f"The daemon's reply about {volume} is not understood.",
        "its metadata is not in the format that this version expects",
        "compare the versions of both sides:  replctl version",
    )
