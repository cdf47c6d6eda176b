"""The codes of a peer's `link_problem`, and of certificates: their meanings and checks."""

from __future__ import annotations

from typing import Final, NamedTuple

from repl.messages.wording import PEER_STATUS, Code


class Kind(NamedTuple):
    """A kind of cause. `check` is the next step; it is empty if the core gives the advice."""

    meaning: str
    check: str
    #: Whether a peer that is simply down causes this too.
    may_be_down: bool = False


_RELOAD: Final = "then: replctl config reload"
_FOLLOW: Final = "follow `Next` in the output of: replctl status {volume}"

#: All codes, the most telling first. Of several recent causes, status reports the first in here.
KINDS: Final[dict[str, Kind]] = {
    "LINK_STRANGER": Kind(
        "The peer suspects that this machine is a clone of the node, because it is not at the "
        "node's address.",
        "if this node has moved, correct its address on {peer}, and there run: replctl config "
        "reload; if this machine is a clone, stop repld on it, and see: replctl explain STRANGER",
    ),
    "LINK_DISABLED": Kind(
        "An operator ran `replctl disconnect` on one of the nodes.",
        "on {peer}: replctl connect {volume}",
    ),
    "LINK_PEER_STOPPED": Kind(
        "The volume is stopped on the peer.", f"see how to start it, {PEER_STATUS}"
    ),
    "LINK_PEER_DISK": Kind("The peer's disk has failed, is full or hangs.", ""),
    "LINK_VERSION": Kind(
        "The nodes run releases that cannot talk to each other.",
        "compare repld --version on both nodes, and upgrade the older one, one release at a time",
    ),
    "LINK_REFUSED": Kind("The handshake found replicas that must not be joined.", ""),
    "LINK_TLS_FILES": Kind(
        "This node cannot load its own TLS files.", f"correct the files of [tls], {_RELOAD}"
    ),
    "LINK_TLS_ONE_SIDED": Kind(
        "Only one node has a `[tls]` table.",
        "give both nodes a [tls] table, or neither, and restart repld where you changed it",
    ),
    "LINK_PLAINTEXT": Kind(
        "A node accepts no clear-text connection from another machine.",
        "give both nodes a [tls] table, or set insecure = true in [node] on both",
    ),
    "LINK_UNKNOWN_VOLUME": Kind(
        "One node does not have the volume.",
        "for a volume of the catalogue: replctl list {volume}; for one of the files, "
        "on the node that lacks it: replctl volume create {volume} --size SIZE (to use a disk that "
        "has the data already, add the volume to that node's files instead); or give it one "
        f"name in both nodes' files, {_RELOAD}",
    ),
    "LINK_WRONG_NODE": Kind(
        "The node at the peer's address has another name, or expects another peer.",
        "compare [node] on each node with its name and address on the other, which are in [peers] "
        "or else in the output of: replctl list",
    ),
    "LINK_TLS_EXPIRED": Kind(
        "The peer's certificate or its CA has expired, or is not valid yet.",
        "compare both clocks; if they are right, renew the certificate of {peer}: "
        "replctl tls renew DIR {peer}",
    ),
    "LINK_TLS_UNTRUSTED": Kind(
        "No CA that this node trusts has signed the peer's certificate.",
        f"install the same authority file on both nodes, {_RELOAD}",
    ),
    "LINK_TLS_NAME": Kind(
        "The peer's certificate is that of another node.",
        "install the certificate for {peer} on {peer}; to see its names: replctl tls show FILE",
    ),
    "LINK_TLS_PIN": Kind(
        "The peer's certificate does not have a configured `fingerprint`.",
        "if {peer} has a renewed certificate, add its fingerprint to [peers.{peer}], " + _RELOAD,
    ),
    "LINK_TLS_REJECTED": Kind(
        "The peer rejects this node's certificate.", f"see what it objects to, {PEER_STATUS}"
    ),
    "LINK_STALLS": Kind(
        "The nodes connect, but the connection stalls again and again.",
        "check that the path carries large packets: ping -M do -s {ping_bytes} {host}; if it does "
        "not, lower the MTU on both nodes; otherwise look for packet loss or overload",
    ),
    "LINK_CORRUPT": Kind(
        "Damaged or invalid data arrives.",
        "check the cables, the network cards and their offloads: ip -s link",
    ),
    "LINK_PEER_SLOW": Kind(
        "The peer answers, but its disk does not keep up.",
        "look at the disk of {peer}, or raise peer_timeout_s in [timeouts]",
    ),
    "LINK_DROPS": Kind(
        "The nodes connect, but the connection ends again and again.",
        "see whether repld restarts, on {peer}: replctl events; otherwise look for a firewall or "
        "proxy that resets connections",
    ),
    "LINK_NOT_A_PEER": Kind(
        "Another program answers at the peer's address.",
        "compare the address {host} and its port with [node] listen on {peer}",
    ),
    "LINK_LOCAL": Kind(
        "This node lacks a resource for the connection, or forbids it.",
        "check this node's firewall and its limit on open files",
    ),
    "LINK_ADDRESS": Kind(
        "The peer's name does not resolve, or its address cannot be used.",
        "correct the address of {peer}, or the name service: getent hosts {host}",
    ),
    "LINK_PORT_CLOSED": Kind(
        "Nothing listens at the peer's address, or a firewall rejects the connection.",
        "compare the address {host} and its port with its [node] listen, and check the firewall",
        True,
    ),
    "LINK_NO_ROUTE": Kind(
        "There is no route to the peer, or its machine is off.",
        "check that {peer} has the address {host}, and the route: ip route get {host}",
        True,
    ),
    "LINK_TIMEOUT": Kind(
        "Nothing answers at the peer's address.",
        "check that {peer} has the address {host}, and look for a firewall that drops the packets",
        True,
    ),
    "LINK_SILENT": Kind(
        "The peer's machine takes the connection, but the peer has stopped answering.",
        "see whether repld or a disk hangs there, and whether the path loses packets: "
        "ping -M do -s {ping_bytes} {host}",
        True,
    ),
    "LINK_TLS_FAILED": Kind("The TLS handshake failed for another reason.", PEER_STATUS),
    "LINK_CLOSED": Kind("The peer closed the connection.", f"see why, {PEER_STATUS}", True),
    "LINK_RESTARTED": Kind("This node ended the connection, and connects again.", "", True),
}

_RENEW = (
    "Run `replctl tls renew DIR`, copy the new files and run `replctl config reload`. For a CA, "
    "begin with `replctl tls rotate DIR`. In a cluster of `replctl cluster init`, use "
    "`replctl cluster renew` and `replctl cluster rotate`."
)


CODES = {
    **{
        code: Code(problem=kind.meaning, remedy=f"→ {kind.check or _FOLLOW}")
        for code, kind in KINDS.items()
    },
    "CERTIFICATE_EXPIRING": Code(
        event=("warning", "A certificate expires within 30 days. Emitted once a day."),
        remedy=_RENEW,
    ),
    "CERTIFICATE_EXPIRED": Code(
        event=("error", "A certificate has expired, so new connections fail."),
        remedy=f"Do not restart a node that is still connected. {_RENEW}",
    ),
    "CERTIFICATE_UNUSABLE": Code(
        event=(
            "error",
            "A certificate's files are damaged, or it does not match its key, its CA or this node.",
        ),
        remedy="Copy the node's own certificate, its key and the CA's certificate again, and "
        "check the clock. Then run `replctl config reload`.",
    ),
    "TLS_AUTHORITY_EXPIRED": Code(
        error="The CA has expired, and signs no certificate.",
        remedy="Make a new CA with `replctl tls rotate DIR` or `replctl cluster rotate`, then "
        "renew all certificates.",
    ),
    "TLS_ROTATION_UNFINISHED": Code(
        error="The old CA cannot be dropped, because certificates depend on it.",
        remedy="Renew and install the certificates that the message names. Remove those of nodes "
        "and clients that are gone from the directory.",
    ),
    "CERTIFICATE_CHANGED": Code(event=("info", "New connections use another certificate.")),
}
