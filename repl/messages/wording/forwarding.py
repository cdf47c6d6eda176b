"""Remedies: the forwarding of requests to the primary."""

PROBLEMS = {
    "EXPORT_DIFFERS": 'The peer lacks `export = "any"`, or has another volume under this name.',
}

REMEDIES = {
    "EXPORT_DIFFERS": 'Give the volume `export = "any"` on both nodes, and check that its name '
    "means the same volume on both.",
    "FORWARDING_WAITS": "`replctl status VOL` says why no primary is reached. If there is none, "
    "promote a node.",
    "FORWARDING_REFUSED": 'Upgrade the peer, or give the volume `export = "any"` there. Until '
    "then, connect the clients to the primary.",
    "CLIENTS_CLOSED": "Read the reason before you reconnect a client. If writes were lost, restart "
    "it and check its filesystem, because its cache may be newer than the volume.",
}
