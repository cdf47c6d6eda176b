"""The forwarding of requests to the primary."""

from repl.messages.wording import Code

CODES = {
    "EXPORT_DIFFERS": Code(
        problem='The peer lacks `export = "any"`, or has another volume under this name.',
        remedy='Give the volume `export = "any"` on both nodes, and check that its name means the '
        "same volume on both.",
    ),
    "FORWARDING_WAITS": Code(
        event=("warning", "Requests have waited for a primary for 2 s."),
        remedy="`replctl status VOL` says why no primary is reached. If there is none, promote a "
        "node.",
    ),
    "FORWARDING_REFUSED": Code(
        event=("warning", "The peer takes no forwarded requests."),
        remedy='Upgrade the peer, or give the volume `export = "any"` there. Until then, connect '
        "the clients to the primary.",
    ),
    "CLIENTS_CLOSED": Code(
        event=(
            "warning",
            "Clients could not safely stay connected across a change of the primary, and were "
            "disconnected.",
        ),
        remedy="Read the reason before you reconnect a client. If writes were lost, restart it "
        "and check its filesystem, because its cache may be newer than the volume.",
    ),
    "FORWARDING_STARTED": Code(
        event=("info", "The peer now executes the requests of this node's clients.")
    ),
}
