"""Who may see the page: the rules for the token and for the host name."""

from __future__ import annotations

import base64
import hmac
import re
import ssl
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from aiohttp import web

from repl.config.addresses import Address
from repl.config.monitoring import read_token, web_context
from repl.config.settings import NodeSettings

_HOST: Final = re.compile(r"(?:\[(?P<v6>[0-9A-Fa-f:.]+)\]|(?P<name>[^:\[\]]+))(?::[0-9]{1,5})?")
_CHALLENGE: Final = {"WWW-Authenticate": 'Basic realm="repld", charset="UTF-8"'}


@dataclass(frozen=True, slots=True)
class Access:
    """The protection of the page. The default allows only requests for a loopback host."""

    context: ssl.SSLContext | None = None
    token: bytes | None = field(default=None, repr=False)
    is_public: bool = False

    @classmethod
    def load(cls, node: NodeSettings) -> Access:
        """Read the files that the keys name. Blocks. Raises ValueError with a message."""
        certificate, key = node.web_certificate, node.web_key
        return cls(
            context=web_context(certificate, key) if certificate and key else None,
            token=read_token(node.web_token_file) if node.web_token_file else None,
            is_public=node.web_public,
        )

    def refusal(
        self, headers: Mapping[str, str], remote: str, is_encrypted: bool
    ) -> web.HTTPException | None:
        """Return the answer to a request from the address `remote`, if it is not allowed."""
        # The next two cases arise for a connection or a listener from before a reload.
        if self.context is not None and not is_encrypted:
            return web.HTTPForbidden(text="This page now needs HTTPS.\n")
        if not (self.is_public or (self.token and is_encrypted) or Address(remote, 0).is_loopback):
            return web.HTTPForbidden(text="This page is now served only on loopback.\n")
        if self.token is not None:
            if hmac.compare_digest(_offered_token(headers.get("Authorization", "")), self.token):
                return None
            text = "Give any user name, and the token of [node] web_token_file as the password.\n"
            return web.HTTPUnauthorized(text=text, headers=_CHALLENGE)
        # Another site can make its own name resolve to 127.0.0.1, and then read the page through
        # an operator's browser. Only the Host header shows that.
        if self.is_public or is_loopback_host(headers.get("Host", "")):
            return None
        return web.HTTPMisdirectedRequest(
            text="Open this page as localhost or 127.0.0.1. Another host name needs "
            "[node] web_token_file or web_public.\n"
        )


def _offered_token(authorization: str) -> bytes:
    scheme, _, value = authorization.partition(" ")
    try:
        if scheme.lower() == "basic":
            return base64.b64decode(value, validate=True).partition(b":")[2]
        return value.encode("ascii") if scheme.lower() == "bearer" else b""
    except ValueError:
        return b""


def is_loopback_host(host: str) -> bool:
    """Return whether a Host header names loopback. An SSH tunnel may use any port."""
    match = _HOST.fullmatch(host)
    return match is not None and Address(match["v6"] or match["name"], 0).is_loopback
