"""The reasons for which a voter that runs refuses a request, each with its remedy."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from shlex import quote
from typing import Final
from urllib.parse import urlsplit

from repl.messages.sanitize import one_line
from repl.messages.steps import Advice, Step, Steps
from repl.system.tls.files import TlsFiles

#: After one of these answers the request has had no effect, and a new login may help.
NEEDS_LOGIN: Final = re.compile("user name is empty|invalid auth token|revision .* is old")
#: The gateway dials its own voter, and shows the server's certificate as that of a client.
_GATEWAY_FAILS: Final = re.compile(r"(connection (error|closed)|transport|all SubConns)(?!.*dial)")
_REASON_CHARACTERS_MAX: Final = 120

CERTIFICATES_REMEDY: Final = (
    "give this node and the voters valid certificates of one CA, each voter's with its address; "
    "then:  replctl config reload"
)
CORRUPT_REMEDY: Final = "replace the voter that this command names:  etcdctl alarm list"
_LOGIN_REMEDY: Final = (
    "set [failover] user and password_file to a user of etcd and its password, then:  "
    "replctl config reload"
)


class EtcdError(Exception):
    """etcd gave no usable answer. After a swap, the swap may still take effect.

    `remedy` is empty unless the answer shows a cause that starting a voter would not remove.
    """

    def __init__(self, text: str, remedy: Steps = "") -> None:
        super().__init__(text)
        self.remedy = Advice(remedy)


def joined(errors: Mapping[str, EtcdError]) -> EtcdError:
    """Return one error for those of several endpoints. It gives each reason once."""
    endpoints: dict[str, list[str]] = {}
    for endpoint, error in sorted(errors.items()):
        endpoints.setdefault(str(error).removeprefix(f"{endpoint}: "), []).append(endpoint)
    text = "; ".join(f"{', '.join(group)}: {reason}" for reason, group in endpoints.items())
    return EtcdError(text, max((error.remedy for error in errors.values()), key=str, default=""))


def with_access(
    remedy: Steps, endpoints: Sequence[str], files: TlsFiles | None, *, has_login: bool
) -> Advice:
    """Put the step that lets `etcdctl` reach the voters before the first step that runs it."""
    steps = Advice(remedy).steps
    first = next((n for n, each in enumerate(steps) if each.command.startswith("etcdctl ")), None)
    if first is None:
        return Advice(remedy)
    values = {"ENDPOINTS": ",".join(sorted(endpoints))}
    if files is not None:
        values |= {"CACERT": files.authority, "CERT": files.certificate, "KEY": files.key}
    if has_login:  # only root may run these commands, and etcdctl asks for its password
        values["USER"] = "root"
    words = (f"ETCDCTL_{name}={quote(value)}" for name, value in values.items())
    return Advice(*steps[:first], Step("for etcdctl", f"export {' '.join(words)}"), *steps[first:])


def space_remedy(revision: int) -> Advice:
    """Return how to free the space of an etcd that has reached `revision`."""
    return Advice(
        Step(
            "free etcd's space",
            f"etcdctl compact --physical {revision or 'REVISION'}; etcdctl defrag "
            "--cluster; etcdctl alarm disarm",
        ),
        Step("then give the voters --auto-compaction-retention=1h", where="the voters"),
    )


def refusal(endpoint: str, path: str, message: str, revision: int) -> EtcdError:
    """Return the error for the `message` of a JSON answer. `revision` is etcd's last known one."""
    reason = one_line(message[:_REASON_CHARACTERS_MAX])
    remedy: Steps = ""
    if "database space exceeded" in message:
        remedy = space_remedy(revision)
    elif "corrupt cluster" in message:
        remedy = CORRUPT_REMEDY
    elif "rpc not supported for learner" in message:
        # etcd 3.6 has caught up from a voter of 3.5.1 to 3.5.19, whose database lacks the
        # promotion. It repairs that only at its start.
        host = urlsplit(endpoint).hostname
        remedy = Step("restart the voter", "systemctl restart repl-voter", where=host or endpoint)
    elif "user name is empty" in message or "authentication failed" in message:
        reason, remedy = f"it refuses the login ({reason})", _LOGIN_REMEDY
    elif "permission denied" in message and path.startswith("/v3/kv/"):
        remedy = (
            "let the role of [failover] user write under [failover] prefix:  "
            "etcdctl role grant-permission ROLE --prefix readwrite PREFIX/"
        )
    elif "permission denied" in message:
        reason = f"it shows its state only to the role root ({reason})"
        remedy = "give that role to [failover] user:  etcdctl user grant-role USER root"
    elif endpoint.startswith("https:") and _GATEWAY_FAILS.match(message):
        reason = f"its JSON gateway cannot connect to the voter itself ({reason})"
        remedy = (
            "give each voter a --cert-file that allows clientAuth as well as serverAuth, and that "
            "its own --trusted-ca-file accepts"
        )
    return EtcdError(f"{endpoint}: {reason}", remedy)


def plain_refusal(endpoint: str, status: int, body: bytes) -> EtcdError:
    """Return the error for an answer that is not etcd's JSON.

    The text never repeats the body, in which another server may echo the password.
    """
    if status == 400 and body.startswith(b"CommonName of client"):
        return EtcdError(
            f"{endpoint}: with authentication on, it rejects a certificate that has a CommonName",
            "give this node a certificate without a CN, set [failover] user and password_file, "
            "then:  replctl config reload",
        )
    if status == 404 and body.startswith(b"404 page not found"):
        return EtcdError(
            f"{endpoint}: it has no JSON gateway at /v3 (404 page not found)",
            "run etcd 3.4 or later there; in its --config-file, set  enable-grpc-gateway: true",
        )
    return EtcdError(f"{endpoint}: the answer is not etcd's (HTTP status {status})")
