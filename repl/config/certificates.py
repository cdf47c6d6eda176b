"""The certificates that a configuration names: their problems, and the way to renew each.

Importing this module loads `cryptography`, which takes 0.1 s.
"""

from __future__ import annotations

import datetime
import os
from typing import Final, NamedTuple

from nbdserver.admission import TlsMode
from repl.config.settings import Config
from repl.messages.steps import Advice, Step, Steps
from repl.system.tls.inspection import UNUSABLE, Certificate, inspect

CLIENT: Final = "nbd-client"
_WHAT: Final = {
    "node": "this node's certificate {path}",
    "authority": "the CA in {path}",
    "etcd": "the certificate for etcd {path}",
    "etcd-authority": "etcd's CA in {path}",
    CLIENT: "the certificate of the NBD client {name}",
}
_RELOAD: Final = Step("then", "replctl config reload")
_JOIN: Final = Step("then", "replctl cluster join --overwrite BUNDLE", where="each machine")


class Problem(NamedTuple):
    code: str
    why: str
    advice: Advice


class Used(NamedTuple):
    """A certificate, and what it is used for: a key of `_WHAT`."""

    use: str
    certificate: Certificate
    #: Whether `replctl cluster join` has installed it.
    is_from_cluster: bool = False

    def problem(self, now: datetime.datetime) -> Problem | None:
        """Return what an operator has to act on, or None."""
        what = _WHAT[self.use].format(path=self.certificate.path, name=self.certificate.name)
        if (found := self.certificate.problem(what, now)) is None:
            return None
        code, why = found
        fix = f"install the right files, or set the clock; {_RELOAD}"
        return Problem(code, why, Advice(fix if code == UNUSABLE else self._renewal()))

    def _renewal(self) -> Steps:
        name, is_authority = self.certificate.name, self.use.endswith("authority")
        if self.use == CLIENT:
            return Advice(
                f"replctl tls renew DIR {name}",
                f"copy DIR/{name} to that client",
                Step("if that is done, or the client is gone", "replctl config reload"),
            )
        if self.is_from_cluster:
            return Advice(
                f"replctl cluster {'rotate' if is_authority else 'renew'} --dir DIR", _JOIN
            )
        if self.use.startswith("etcd"):
            return Advice("renew it as for etcd's other clients", _RELOAD)
        if is_authority:
            return Step(
                "change the CA with this command, which begins and lists the steps",
                "replctl tls rotate DIR",
            )
        only = f" {name}" if name else ""
        return Advice(f"replctl tls renew DIR{only}", "copy the new .crt and .key here", _RELOAD)


def read_certificates(config: Config, now: datetime.datetime) -> list[Used]:
    """Read the files for replication, for NBD clients and for etcd. This blocks."""
    is_from_cluster = os.path.exists(os.path.join(os.path.dirname(config.file), "cluster.json"))
    found: list[tuple[str, Certificate]] = []
    if config.tls is not None:
        # Only a peer checks the node's name.
        name = config.node.name if config.peers else ""
        found += zip(("node", "authority"), inspect(config.tls, name, now), strict=True)
    if (files := config.failover.tls_files(config.node.name)) is not None:
        found += zip(("etcd", "etcd-authority"), inspect(files, "", now), strict=True)
    return [Used(use, certificate, is_from_cluster) for use, certificate in found]


def warnings_of(config: Config) -> list[str]:
    """Return the warnings of `config check`. This blocks."""
    now = datetime.datetime.now(datetime.UTC)
    found = read_certificates(config, now)
    problems = filter(None, (each.problem(now) for each in found))
    warnings = [f"{each.why}. Next: {each.advice}" for each in problems]
    if config.nbd.tls is not TlsMode.OFF and found[0].certificate.names:
        warnings += _missing_addresses(config, found[0])
    return warnings


def _missing_addresses(config: Config, own: Used) -> list[str]:
    addresses = {
        service.words[0].partition("/")[0]
        for volume in config.volumes.values()
        for service in volume.start
        if service.kind == "ip"
    }
    node = config.node.name
    renew = (
        "cluster renew --dir DIR --host "
        if own.is_from_cluster
        else f"tls renew DIR {node} --host {node}="
    )
    return [
        f"{own.certificate.path} lacks the floating address {address}, so an NBD client that "
        f"connects to that address rejects it. Next: replctl {renew}{address}"
        for address in sorted(addresses - set(own.certificate.names))
    ]
