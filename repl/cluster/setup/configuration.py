"""A data node's configuration: the keys that the cluster decides, merged into the operator's."""

from __future__ import annotations

import copy
import os

from repl.cluster.setup import files
from repl.cluster.setup.description import REPLICATION_PORT, Cluster, InitialVolume, Machine
from repl.config.addresses import Address, parse_address
from repl.config.editing import Table, to_toml

_HEADER = """\
# `replctl cluster join` sets the node's name and address, its peer, [tls] and [failover], and adds
# [cluster] if there are voters. It keeps every other key, also those in conf.d/*.toml.

"""


def merged(
    existing: Table,
    cluster: Cluster,
    node: Machine,
    prefix: str = "",
    former: Cluster | None = None,
    *,
    keeps_lease: bool = False,
) -> Table:
    """Return `existing` with the keys that the cluster decides.

    `prefix` goes before every absolute path. `former` is the description of the last join.
    With `keeps_lease`, `lease_s` stays as the operator has set it.
    """
    table = copy.deepcopy(existing)
    own = table.setdefault("node", {})
    own["name"] = node.name
    if not _has_address(own.get("listen"), node.address, may_be_wildcard=True):
        own["listen"] = node.replication_address
    # A list that the operator has written stays, unless the bundle has one.
    had_several = {each.name for each in former.machines if each.addresses} if former else set()
    if node.addresses:
        own["addresses"] = node.replication_addresses
    elif node.name in had_several:
        own.pop("addresses", None)
    # Relative paths stay right under any root.
    names = files.tls_names(os.path.relpath(files.NODE_TLS, files.SETTINGS), node.name)
    table["tls"] = dict(zip(("certificate", "key", "authority"), names, strict=True))
    if peer := cluster.peer_of(node):
        # A second link stays. A pinned fingerprint goes, because the bundle may be a renewal.
        addresses = table.setdefault("peers", {}).get(peer.name, {}).get("addresses")
        if not cluster.has_voters and (peer.addresses or peer.name in had_several):
            addresses = peer.replication_addresses if peer.addresses else None
        table["peers"][peer.name] = (
            {"addresses": addresses}
            if isinstance(addresses, list) and any(_has_address(a, peer.address) for a in addresses)
            else {"address": peer.replication_address}
        )
    if cluster.has_voters:
        table.setdefault("failover", {}).update(
            engine="etcd",
            endpoints=[each.client_url for each in cluster.voters],
            certificates=os.path.relpath(files.VOTER_TLS, files.SETTINGS),
        )
        if not keeps_lease:
            table["failover"]["lease_s"] = cluster.lease_s
        for key in ("user", "password_file"):  # these voters ask for no login
            table["failover"].pop(key, None)
        section = table.setdefault("cluster", {"backings": f"{prefix}/{files.BACKINGS}"})
        section.update({"zone": node.zone} if node.zone else {})
        if former and _has_address(section.get("address"), former.machine(node.name).address):
            section["address"] = node.replication_address
        if not _has_address(own["listen"], node.address):  # a wildcard
            section.setdefault("address", node.replication_address)
    elif table.get("failover", {}).get("engine") not in (None, "manual", "pacemaker"):
        del table["failover"]
        table.pop("cluster", None)
    return table


def without_paths(table: Table) -> Table:
    """Return the keys apart from the addresses that a reload can change."""
    rest = copy.deepcopy(table)
    rest.get("node", {}).pop("addresses", None)
    for peer in rest.get("peers", {}).values():
        if isinstance(peer, dict):
            peer.pop("address", None)
            peer.pop("addresses", None)
    return rest


def _has_address(value: object, host: str, *, may_be_wildcard: bool = False) -> bool:
    """Return whether a key's value names the replication port on this host."""
    try:
        address = parse_address(str(value), REPLICATION_PORT)
    except ValueError:
        return False
    wanted = Address(host, REPLICATION_PORT)
    return address.collides(wanted) if may_be_wildcard else address == wanted


def initial(prefix: str = "") -> Table:
    """Return the operator's keys for a blank machine. `prefix` goes before every absolute path."""
    return {
        "node": {"state_dir": f"{prefix}/var/lib/repl", "control": f"{prefix}/run/repl/repld.sock"},
        "nbd": {"socket": f"{prefix}/run/repl/nbd.sock"},
    }


def main_file(table: Table) -> bytes:
    """Return a new main file with these keys."""
    return (_HEADER + to_toml(table)).encode()


def fragment_name(volume: InitialVolume) -> str:
    return f"{files.FRAGMENTS}/{volume.name}.toml"


def fragment_text(volume: InitialVolume, peer: Machine, prefix: str = "") -> str:
    """Return the file that defines a volume. The operator owns it once it is installed."""
    table: Table = {
        "size": volume.size,
        "backing": f"{prefix}/{files.BACKINGS}/{volume.name}.img",
        "peers": [peer.name],
    }
    if volume.mount:
        table["start"] = [f"mount:{prefix}{volume.mount}"]
    return to_toml({"volumes": {volume.name: table}})
