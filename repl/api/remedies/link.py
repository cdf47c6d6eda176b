"""Remedies for the link to the peer, and for certificates."""

from repl.api.link_codes import KINDS
from repl.api.remedies import NOTHING

_RENEW = (
    "Run `replctl tls renew DIR`, copy the new files and run `replctl config reload`. For a CA, "
    "begin with `replctl tls rotate DIR`. In a cluster of `replctl cluster init`, use "
    "`replctl cluster renew` and `replctl cluster rotate`."
)


def _remedy(check: str) -> str:
    text = check.format(volume="VOL", peer="PEER", host="ADDRESS", ping_bytes="BYTES")
    return f"{text[0].upper()}{text[1:]}" if text else "Follow `Next` in `replctl status`."


PROBLEMS = {code: kind.meaning for code, kind in KINDS.items()}

REMEDIES = {
    **{code: _remedy(kind.check) for code, kind in KINDS.items()},
    "CERTIFICATE_EXPIRING": _RENEW,
    "CERTIFICATE_EXPIRED": f"Do not restart a node that is still connected. {_RENEW}",
    "CERTIFICATE_UNUSABLE": (
        "Copy the node's own certificate, its key and the CA's certificate again, and check the "
        "clock. Then run `replctl config reload`."
    ),
    "CERTIFICATE_CHANGED": NOTHING,
    "TLS_AUTHORITY_EXPIRED": (
        "Make a new CA with `replctl tls rotate DIR` or `replctl cluster rotate`, then renew all "
        "certificates."
    ),
    "TLS_ROTATION_UNFINISHED": (
        "Renew and install the certificates that the message names. Remove those of nodes and "
        "clients that are gone from the directory."
    ),
}
