"""What a node's TLS files hold, and whether other nodes will accept them now and in 30 days."""

from __future__ import annotations

import datetime
from dataclasses import dataclass
from typing import Final

from repl.system.tls import ca
from repl.system.tls.files import TlsFiles, problem_of, read_pem

WARNING_DAYS: Final = 30
EXPIRING: Final = "CERTIFICATE_EXPIRING"
EXPIRED: Final = "CERTIFICATE_EXPIRED"
UNUSABLE: Final = "CERTIFICATE_UNUSABLE"


@dataclass(frozen=True, slots=True)
class Certificate:
    """One certificate. If `defect` is set, the other fields may be unknown."""

    name: str
    path: str
    fingerprint: str = ""
    expires: datetime.datetime | None = None
    #: Why it cannot be used, apart from its expiry.
    defect: str = ""
    #: Its DNS names and IP addresses.
    names: tuple[str, ...] = ()

    def problem(self, what: str, now: datetime.datetime) -> tuple[str, str] | None:
        """Return the code and a clause about `what`, or None if nothing needs to be done."""
        if self.defect:
            return UNUSABLE, f"{what} cannot be used: {self.defect}"
        if self.expires is None or self.expires - now > datetime.timedelta(days=WARNING_DAYS):
            return None
        when = f"on {self.expires:%F %R} UTC"
        if self.expires <= now:
            return EXPIRED, f"{what} expired {when}"
        days = round((self.expires - now) / datetime.timedelta(days=1))
        left = {0: "within a day", 1: "in 1 day"}.get(days, f"in {days} days")
        return EXPIRING, f"{what} expires {left}, {when}"


def inspect(files: TlsFiles, name: str, now: datetime.datetime) -> tuple[Certificate, Certificate]:
    """Read the files, and return the node's certificate and the CA that it depends on.

    If `name` is not empty, the certificate must carry it.
    """
    own, authority = Certificate(name, files.certificate), Certificate("", files.authority)
    if (problem := problem_of(files)) is not None:
        if problem[0] == "authority":
            return own, Certificate("", files.authority, defect=problem[1])
        return Certificate(name, files.certificate, defect=problem[1]), authority
    try:
        chain = ca.split_pem(read_pem(files.certificate))
        trusted = ca.split_pem(read_pem(files.authority))
        # The file may hold an old CA, or many. The one that has signed counts.
        issuers = [each for each in trusted if ca.is_issued_by(chain[-1], each)]
        issuer = max(issuers or trusted, key=lambda each: ca.validity_of_pem(each)[1])
        return (
            _described(chain, files.certificate, name, now),
            _described([issuer], files.authority, "", now),
        )
    except (OSError, ValueError):
        return own, authority  # being replaced, or in a form that only OpenSSL reads


def _described(chain: list[bytes], path: str, name: str, now: datetime.datetime) -> Certificate:
    names, _ = ca.names_of_pem(chain[0])
    periods = [ca.validity_of_pem(each) for each in chain]
    since, defect = max(since for since, _ in periods), ""
    if name and name not in names:
        defect = f"it is for {', '.join(names) or 'no name'}, and not for {name}"
    elif since > now:
        defect = f"it is valid from {since:%F %R} UTC, and this machine's clock says {now:%F %R}"
    return Certificate(
        name or next(iter(names), ""),
        path,
        ca.fingerprint_of_pem(chain[0]),
        min(until for _, until in periods),
        defect,
        tuple(names),
    )
