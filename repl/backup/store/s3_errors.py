"""What a failed request to S3 means: whether it may pass, its cause, and the next step."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from repl.backup.store.backend import failed, full
from repl.messages.errors import PermissionRefused, ReplError
from repl.messages.sanitize import one_line

_PASSING_STATUSES: Final = (408, 409, 429)
_PASSING_CODES: Final = ("RequestTimeout", "IncompleteBody", "BadDigest")
_FULL: Final = re.compile(r"Insufficient Storage|StorageFull|QuotaExceeded|storage cap exceeded")
#: The server's code → the cause, and the next step.
_CAUSES: Final = {
    "NoSuchBucket": (
        "the bucket does not exist",
        "check its name and AWS_ENDPOINT_URL, or make the bucket",
    ),
    **dict.fromkeys(
        ("PermanentRedirect", "AuthorizationHeaderMalformed", "IllegalLocationConstraintException"),
        ("the bucket is in another region", "set AWS_REGION to the bucket's region"),
    ),
    "RequestTimeTooSkewed": (
        "this machine's clock differs too much from the server's",
        "set the clock that is wrong:  timedatectl",
    ),
    "ExpiredToken": ("the session token has expired", "give new keys and a new AWS_SESSION_TOKEN"),
    "InvalidObjectState": (
        "the object is archived",
        "restore the store's objects at the provider, and end the rule that archives them",
    ),
}


class Failure(Exception):
    """A failed request. The library tells its status and the server's code only as text."""

    def __init__(self, error: Exception, secrets: Iterable[str]) -> None:
        text, _, debug = (" ".join(part.split()) for part in str(error).partition("Debug source"))
        #: The HTTP status, or 0 if the server gave none.
        self.status = int(_first(r"status code: (\d+)", text) or 0)
        self.code = _first(r"<Code>(\w+)</Code>", text)
        if "redirect without LOCATION" in text:
            self.code = "PermanentRedirect"
        self._certificate_problem = _first(r"InvalidCertificate\( ?(\w+)", debug)
        if system_says := _first(r'Os \{[^}]*message: "([^"]*)"', debug):
            text += f": {system_says}"
        self._is_lost = "HTTP error" in text and not self._certificate_problem
        #: Whether the server demands a checksum header, or rejects the one that it got.
        self.is_about_checksum = self.status in (400, 501) and bool(
            re.search(r"Content-?MD5|x-amz-(sdk-)?checksum", text, re.IGNORECASE)
        )
        #: Whether the object exists, but the server gave no range of it, as for an empty one.
        self.is_about_range = self.status == 416 or "non-partial response" in text
        for secret in sorted(secrets, key=len, reverse=True):
            text = text.replace(secret, "[hidden]")
        super().__init__(one_line(text))

    @property
    def may_pass(self) -> bool:
        if self.status >= 500:
            return self.status not in (501, 507)
        return self._is_lost or self.status in _PASSING_STATUSES or self.code in _PASSING_CODES

    def explained(self, location: str) -> ReplError:
        if _FULL.search(why := str(self)):
            return full(location, why)
        is_denied = self.status in (401, 403) or self.code == "ExpiredToken"
        if self.code in _CAUSES:
            cause, step = _CAUSES[self.code]
            why = f"{cause}. {why}"
        elif self._certificate_problem:
            why = f"the server's certificate is not trusted ({self._certificate_problem}). {why}"
            step = (
                "name the file of its CA as AWS_CA_BUNDLE, beside the credentials. The certificate "
                "must be valid now, and for the host in AWS_ENDPOINT_URL"
            )
        elif self.is_about_checksum:
            step = "use a bucket that needs no checksum, or accepts SHA-256 or Content-MD5"
        elif is_denied:
            step = "check the credentials, and their rights on the bucket"
        else:
            step = "check AWS_ENDPOINT_URL and that the server works, then try again"
        if is_denied and self.code != "InvalidObjectState":
            what = f"The store {location} cannot be used."
            return PermissionRefused(what, why, step, code="STORE_DENIED")
        return failed(location, why, step)


def _first(pattern: str, text: str) -> str:
    match = re.search(pattern, text)
    return match[1] if match else ""
