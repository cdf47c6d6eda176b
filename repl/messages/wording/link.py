"""The codes of a peer's `link_problem`, and of certificates: their meanings and checks."""

from __future__ import annotations

from typing import Final, NamedTuple

from repl.messages.steps import Advice, Step, Steps
from repl.messages.wording import Code, Template, peer_status


class Kind(NamedTuple):
    """A kind of cause. `check` is the advice; it is empty if the core gives the advice."""

    meaning: str
    check: Steps
    #: Whether a peer that is simply down causes this too.
    may_be_down: bool = False


_RELOAD: Final = "replctl config reload"
_PING: Final = "ping -M do -s {ping_bytes} {host}"
_FOLLOW: Final = "follow `Next` in the output of:  replctl status {volume}"

#: All codes, the most telling first. Of several recent causes, status reports the first in here.
KINDS: Final[dict[str, Kind]] = {
    "LINK_STRANGER": Kind(
        "The peer suspects that this machine is a clone of the node, because it is not at the "
        "node's address.",
        Advice(
            Step(
                "if this node has moved, correct its address, then run",
                "replctl config reload",
                node="{peer}",
            ),
            Step(
                "if this machine is a clone, stop repld on it, and see", "replctl explain STRANGER"
            ),
        ),
    ),
    "LINK_DISABLED": Kind(
        "An operator ran `replctl disconnect` on one of the nodes.",
        Step(command="replctl connect {volume}", node="{peer}"),
    ),
    "LINK_PEER_STOPPED": Kind(
        "The volume is stopped on the peer.", peer_status("see how to start it")
    ),
    "LINK_PEER_DISK": Kind("The peer's disk has failed, is full or hangs.", ""),
    "LINK_VERSION": Kind(
        "The nodes run releases that cannot talk to each other.",
        Step(
            "compare repld --version on both nodes, and upgrade the older one, one release "
            "at a time",
            where="both nodes",
        ),
    ),
    "LINK_REFUSED": Kind("The handshake found replicas that must not be joined.", ""),
    "LINK_TLS_FILES": Kind(
        "This node cannot load its own TLS files.",
        Step("correct the files of [tls], then", _RELOAD),
    ),
    "LINK_TLS_ONE_SIDED": Kind(
        "Only one node has a `[tls]` table.",
        Step(
            "give both nodes a [tls] table, or neither, and restart repld where you changed it",
            where="both nodes",
        ),
    ),
    "LINK_PLAINTEXT": Kind(
        "A node accepts no clear-text connection from another machine.",
        Step(
            "give both nodes a [tls] table, or set insecure = true in [node] on both",
            where="both nodes",
        ),
    ),
    "LINK_UNKNOWN_VOLUME": Kind(
        "One node does not have the volume.",
        Advice(
            Step("for a volume of the catalogue", "replctl list {volume}"),
            Step(
                "for one of the files",
                "replctl volume create {volume} --size SIZE",
                where="the node that lacks it",
            ),
            Step(
                "to use a disk that has the data already, add the volume to that node's files "
                "instead",
                where="that node",
            ),
            Step("or give it one name in both nodes' files, then", _RELOAD, where="each"),
        ),
    ),
    "LINK_WRONG_NODE": Kind(
        "The node at the peer's address has another name, or expects another peer.",
        Step(
            "compare [node] on each node with its name and address on the other, which are "
            "in [peers] or else in the output of",
            "replctl list",
        ),
    ),
    "LINK_TLS_EXPIRED": Kind(
        "The peer's certificate or its CA has expired, or is not valid yet.",
        Advice(
            Step("compare both clocks", where="both clocks"),
            Step(
                "if they are right, renew the certificate of {peer}", "replctl tls renew DIR {peer}"
            ),
        ),
    ),
    "LINK_TLS_UNTRUSTED": Kind(
        "No CA that this node trusts has signed the peer's certificate.",
        Step("install the same authority file, then run", _RELOAD, where="both nodes"),
    ),
    "LINK_TLS_NAME": Kind(
        "The peer's certificate is that of another node.",
        Advice(
            Step("install the certificate for {peer} on {peer}", node="{peer}"),
            Step("to see its names", "replctl tls show FILE"),
        ),
    ),
    "LINK_TLS_PIN": Kind(
        "The peer's certificate does not have a configured `fingerprint`.",
        Step(
            "if {peer} has a renewed certificate, add its fingerprint to [peers.{peer}], then",
            _RELOAD,
        ),
    ),
    "LINK_TLS_REJECTED": Kind(
        "The peer rejects this node's certificate.", peer_status("see what it objects to")
    ),
    "LINK_STALLS": Kind(
        "The nodes connect, but the connection stalls again and again.",
        Advice(
            Step("check that the path carries large packets", _PING),
            Step("if it does not, lower the MTU on both nodes", where="both nodes"),
            "otherwise look for packet loss or overload",
        ),
    ),
    "LINK_CORRUPT": Kind(
        "Damaged or invalid data arrives.",
        Step("check the cables, the network cards and their offloads", "ip -s link"),
    ),
    "LINK_PEER_SLOW": Kind(
        "The peer answers, but its disk does not keep up.",
        Step("look at the disk of {peer}, or raise peer_timeout_s in [timeouts]", node="{peer}"),
    ),
    "LINK_DROPS": Kind(
        "The nodes connect, but the connection ends again and again.",
        Advice(
            Step("see whether repld restarts", "replctl events", node="{peer}"),
            "otherwise look for a firewall or proxy that resets connections",
        ),
    ),
    "LINK_NOT_A_PEER": Kind(
        "Another program answers at the peer's address.",
        Step("compare the address {host} and its port with [node] listen on {peer}", node="{peer}"),
    ),
    "LINK_LOCAL": Kind(
        "This node lacks a resource for the connection, or forbids it.",
        "check this node's firewall and its limit on open files",
    ),
    "LINK_ADDRESS": Kind(
        "The peer's name does not resolve, or its address cannot be used.",
        Step("correct the address of {peer}, or the name service", "getent hosts {host}"),
    ),
    "LINK_PORT_CLOSED": Kind(
        "Nothing listens at the peer's address, or a firewall rejects the connection.",
        Step(
            "compare the address {host} and its port with [node] listen on {peer}, and "
            "check the firewall",
            node="{peer}",
        ),
        True,
    ),
    "LINK_NO_ROUTE": Kind(
        "There is no route to the peer, or its machine is off.",
        Step("check that {peer} has the address {host}, and the route", "ip route get {host}"),
        True,
    ),
    "LINK_TIMEOUT": Kind(
        "Nothing answers at the peer's address.",
        Step(
            "check that {peer} has the address {host}, and look for a firewall that drops "
            "the packets",
            node="{peer}",
        ),
        True,
    ),
    "LINK_SILENT": Kind(
        "The peer's machine takes the connection, but the peer has stopped answering.",
        Step("see whether repld or a disk hangs there, and whether the path loses packets", _PING),
        True,
    ),
    "LINK_TLS_FAILED": Kind("The TLS handshake failed for another reason.", peer_status()),
    "LINK_CLOSED": Kind("The peer closed the connection.", peer_status("see why"), True),
    "LINK_RESTARTED": Kind("This node ended the connection, and connects again.", "", True),
}

_RENEW = (
    "Run `replctl tls renew DIR`, copy the new files and run `replctl config reload`. For a CA, "
    "begin with `replctl tls rotate DIR`. In a cluster of `replctl cluster init`, use "
    "`replctl cluster renew` and `replctl cluster rotate`."
)


CODES = {
    **{
        code: Code(problem=kind.meaning, remedy=Template("", *Advice(kind.check or _FOLLOW)))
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
