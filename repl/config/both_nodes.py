"""A configuration that describes both nodes, so that the same files serve on each.

Such a file has a `[peers.NAME]` table for this node too. `narrow_to_node` rewrites its contents
into what a file for this node alone would say, before any key is read. A node must never take the
other's name, so a doubt about which node this is refuses the configuration.
"""

from __future__ import annotations

import socket
from typing import Any, NoReturn

from repl.config import kinds
from repl.config.addresses import parse_address
from repl.config.files import FileContents, KeyPath
from repl.messages.errors import ConfigInvalid
from repl.messages.sanitize import escaped


def narrow_to_node(contents: FileContents, chosen: str | None) -> None:
    """Keep only what holds for this node. `chosen` is `--node`. Raises ConfigInvalid."""
    values = contents.values
    peers, node = values.get("peers", {}), values.get("node", {})
    if not isinstance(peers, dict) or not isinstance(node, dict):
        return
    name = _own_name(contents, list(peers), node.get("name"), chosen)
    if name is None:
        return
    node = values.setdefault("node", node)
    node["name"] = name
    if name not in peers or len(peers) < 2:
        return
    _pick_own_values(contents, values, (), name, set(peers))
    own = peers.pop(name)
    if "listen" not in node and (listen := _listen_address(own)):
        node["listen"] = listen
        contents.origins["node", "listen"] = contents.origins["peers", name]
    volumes = values.get("volumes")
    for volume, table in volumes.items() if isinstance(volumes, dict) else ():
        if isinstance(table, dict):
            _leave_out_of_peers(contents, volume, table, name)


def _own_name(
    contents: FileContents, nodes: list[str], written: Any, chosen: str | None
) -> str | None:
    """Return this node's name; None where `[node] name` is missing or has the wrong type."""
    host = socket.gethostname()
    by_host = _named_by_host(host, nodes) if len(nodes) > 1 else None
    is_shared = len(nodes) > 1 and (written is None or written in nodes)
    listed = ", ".join(nodes)
    if chosen is not None:
        if not is_shared and written not in (None, chosen):
            _refuse(contents, f"is {written}, but --node is {chosen}")
        if is_shared and chosen not in nodes:
            _refuse(contents, f"--node is {chosen}, but the nodes are {listed}")
        return chosen
    if not is_shared:
        return written if isinstance(written, str) else None
    if written is None and by_host is None:
        _refuse(contents, f"is not given, and the host name {host} is none of the nodes {listed}")
    if written is not None and by_host not in (None, written):
        _refuse(contents, f"is {written}, but this machine is {by_host} by its host name")
    return written or by_host


def _named_by_host(host: str, nodes: list[str]) -> str | None:
    """Return the one node with this host name, or else the one with its first label."""
    host = host.lower().rstrip(".")
    label = host.partition(".")[0]
    for matches in (
        [node for node in nodes if node.lower() == host],
        [node for node in nodes if node.lower() == label or node.lower().startswith(f"{host}.")],
    ):
        if matches:
            return matches[0] if len(matches) == 1 else None
    return None


def _refuse(contents: FileContents, problem: str) -> NoReturn:
    contents.report(("node", "name"), escaped(problem))
    raise ConfigInvalid(
        f"Cannot tell which node this is in {contents.file}.",
        "\n".join(contents.problems),
        "name a node like this machine's host name and remove [node] name; or give this node's "
        'name as  --node NAME,  or as  name = "NAME"  under [node] in conf.d/node.toml',
    )


def _pick_own_values(
    contents: FileContents, table: dict[str, Any], path: KeyPath, name: str, nodes: set[str]
) -> None:
    """Replace each `key = { alpha = ..., beta = ... }` by this node's value, or remove it."""
    for key, value in list(table.items()):
        here = (*path, key)
        if not isinstance(value, dict):
            continue
        is_named_table = len(here) == 2 and here[0] in ("peers", "volumes", "stores")
        if not path or is_named_table or not value.keys() & nodes:
            _pick_own_values(contents, value, here, name, nodes)
            continue
        for other in value.keys() - nodes:
            contents.report((*here, other), f"is none of the nodes {', '.join(sorted(nodes))}")
        if name in value:
            table[key] = value[name]
        else:
            del table[key], contents.origins[here]


def _listen_address(own: Any) -> str | None:
    """Return where this node must listen to be reached at the addresses of its own table."""
    given = own.get("address", own.get("addresses")) if isinstance(own, dict) else None
    texts = given if isinstance(given, list) else [given]
    if not texts or not all(isinstance(text, str) for text in texts):
        return None
    if len(texts) == 1:
        return str(texts[0])
    try:
        ports = {parse_address(str(text).strip(), kinds.PEER_PORT).port for text in texts}
    except ValueError:
        return None
    return f"*:{ports.pop()}" if len(ports) == 1 else None


def _leave_out_of_peers(
    contents: FileContents, volume: str, table: dict[str, Any], name: str
) -> None:
    peers = [name] if table.get("peers") == name else table.get("peers")
    if not isinstance(peers, list):
        return
    table["peers"] = [peer for peer in peers if peer != name]
    if peers and not table["peers"]:
        # Accepted, this would be a volume without replication.
        problem = f"names only {name}, which is this node; list both nodes"
        contents.report(("volumes", volume, "peers"), problem)
