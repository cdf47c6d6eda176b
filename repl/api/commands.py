"""The commands of the control API: the verbs and their fields, and the HTTP status of each error.

The objects in responses are those that `replctl --json` prints. They are a public interface: fields
may be added, but never renamed. This module does no I/O and does not run commands.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

from repl.api.schema import NodeStatus, VolumeStatus
from repl.vocabulary.errors import (
    ConfigInvalid,
    NoSuchThing,
    NotConfirmed,
    PermissionRefused,
    Refused,
    ReplError,
    TimedOut,
    UsageError,
)

JsonObject = dict[str, Any]

BODY_BYTES_MAX: Final = 16 << 10


class Backend(Protocol):
    """The interface that the control API needs from the daemon."""

    async def status(self) -> NodeStatus:
        """Return the current status of the node, within a bounded time."""

    def last_status(self) -> NodeStatus:
        """Return the same object as `status` from cached data, without querying the workers."""

    async def volume(self, name: str) -> VolumeStatus:
        """Return one element of `volumes`. Raises NoSuchThing."""

    async def reload(self, args: JsonObject) -> JsonObject:
        """Reload the configuration with the fields of `RELOAD`. Raises any ReplError."""

    async def request(
        self,
        name: str,
        verb: str,
        args: JsonObject,
        timeout_s: float,
        caller_fd: int | None = None,
    ) -> JsonObject:
        """Run the command `verb` on the volume `name`. Raises any ReplError.

        caller_fd: the control client's connection, for a command that must not run once that client
        has disconnected (`Verb.needs_caller`). This method does not close it.
        """


@dataclass(frozen=True, slots=True)
class Field:
    """A field of a request body: its type, its default, and its description for error messages."""

    kind: type
    default: Any
    meaning: str


@dataclass(frozen=True, slots=True)
class Verb:
    """A command or query that a volume accepts."""

    #: The verb's name in the request to the worker.
    request: str
    #: The longest time that the caller waits for the result.
    timeout_s: float
    fields: Mapping[str, Field] = field(default_factory=dict)
    #: If true, the command is cancelled when its caller disconnects: a caller that got no result
    #: may have turned to the other node. A command that only withdraws something, such as `demote`,
    #: runs however late it arrives.
    needs_caller: bool = False


_PEER = {"peer": Field(str, None, "the peer's name, or null for all")}
_RESOURCE = {"resource": Field(str, "", "the resource's name in Pacemaker")}
_INSTANCE = _RESOURCE | {"node": Field(str, None, "this node's name in Pacemaker, or null")}
_VERIFY = {
    "offset": Field(int, 0, "the first byte"),
    "length": Field(int, 0, "whole bytes, 0 for the rest of the volume"),
    "rate_bytes_per_s": Field(int, 0, "whole bytes per second, 0 for no limit"),
    "duration_s": Field(int, 0, "whole seconds after which it stops, 0 for no limit"),
}

VERBS: Final[Mapping[str, Verb]] = {
    "start": Verb("start", 50.0, needs_caller=True),
    "stop": Verb("stop", 60.0, {"drop_clients": Field(bool, False, "true or false")}),
    "promote": Verb(
        "promote",
        30.0,
        {
            "peer_dead": Field(str, None, "the node that is confirmed to be down, or null"),
            "lose_data": Field(bool, False, "true or false"),
            "accept_half_copied": Field(bool, False, "true or false"),
        },
        needs_caller=True,
    ),
    "demote": Verb("demote", 60.0, {"drop_clients": Field(bool, False, "true or false")}),
    # The time limits of the volume's services apply to these three, in addition to `timeout_s`.
    "switch": Verb(
        "switch",
        120.0,
        {
            "to": Field(str, None, "the new primary, or null for the node that is secondary"),
            "drop_clients": Field(bool, False, "true or false"),
        },
        needs_caller=True,
    ),
    "services-start": Verb("services-start", 10.0),
    "services-stop": Verb(
        "services-stop", 10.0, {"closing": Field(bool, False, "true if the daemon stops next")}
    ),
    "connect": Verb("connect", 10.0, _PEER),
    "disconnect": Verb("disconnect", 10.0, _PEER),
    "splitbrain-resolve": Verb(
        "splitbrain-resolve",
        30.0,
        {"keep": Field(str, "", "the node whose replica is kept")},
        needs_caller=True,
    ),
    "undo-delete": Verb("undo-delete", 30.0, {"number": Field(int, 0, "the version's number")}),
    "adopt": Verb(
        "adopt", 60.0, {"discard": Field(bool, False, "true or false")}, needs_caller=True
    ),
    # It returns with `done: false` while the grow runs. The caller then repeats the request.
    "grow": Verb(
        "grow",
        20.0,
        {
            "size_bytes": Field(int, 0, "the new size in bytes"),
            "overwrite": Field(
                str, "", "the nodes whose new space may be zeroed, joined by commas"
            ),
            "strict": Field(bool, False, "true to refuse if a peer cannot check its new space"),
        },
    ),
    "grow-stop": Verb("grow-stop", 10.0),
    "continue": Verb("continue", 30.0, needs_caller=True),
    "failover-pause": Verb("failover-pause", 15.0),
    "failover-resume": Verb("failover-resume", 15.0),
    "resync-pause": Verb("resync-pause", 10.0),
    "resync-resume": Verb("resync-resume", 10.0),
    "resync-limit": Verb(
        "resync-limit",
        10.0,
        {"rate_bytes_per_s": Field(int, 0, "whole bytes per second, 0 for no limit")},
    ),
    "resync-full": Verb(
        "resync-full",
        30.0,
        {"source": Field(str, "", "the node whose replica is kept")},
        needs_caller=True,
    ),
    "verify-start": Verb(
        "verify-start",
        15.0,
        _VERIFY
        | {
            "resume": Field(bool, False, "true or false"),
            "older_than_s": Field(int, 0, "whole seconds since the last verify, 0 for any"),
        },
    ),
    "verify-repair": Verb(
        "verify-repair",
        15.0,
        _VERIFY
        | {
            "source": Field(str, "", "the node whose replica is kept"),
            "dry_run": Field(bool, False, "true to only check whether it could start"),
        },
        needs_caller=True,
    ),
    "verify-stop": Verb("verify-stop", 10.0),
    # The actions of the resource agent, `deploy/pacemaker/repl`.
    "pacemaker-start": Verb("pacemaker-start", 50.0, _INSTANCE, needs_caller=True),
    "pacemaker-stop": Verb("pacemaker-stop", 60.0),
    "pacemaker-monitor": Verb(
        "pacemaker-monitor",
        1.0,
        _INSTANCE | {"probe": Field(bool, False, "true to wait for the promotion score")},
    ),
    "pacemaker-notify": Verb(
        "pacemaker-notify",
        15.0,
        _RESOURCE | {"stopped_on": Field(str, "", "the nodes of a post-stop notification")},
        needs_caller=True,
    ),
}

#: The one command for the whole node, `POST /v1/config/reload`.
RELOAD: Final = Verb(
    "reload",
    120.0,
    {
        "dry_run": Field(bool, False, "true to return the plan without applying it"),
        "create": Field(str, "", "an added volume that replaces any former one of its name"),
        "remove": Field(str, "", "a volume that may be removed although its peer is primary"),
        "delete_data": Field(str, "", "a removed volume whose backing file is deleted"),
    },
)

#: Read-only queries, made with GET. The key is the last segment of the path.
QUERIES: Final[Mapping[str, Verb]] = {
    "metadata": Verb("metadata-dump", 10.0),
    "splitbrain": Verb("splitbrain", 10.0),
    "verify": Verb("verify-show", 10.0),
    "undo": Verb("undo", 10.0),
}
#: The argument that identifies the caller. The server adds it from the socket's credentials.
CALLER_KEY: Final = "by"

HTTP_STATUS_OF_CODE: Final[Mapping[str, int]] = {"WORKER_SILENT": 503, "SHUTTING_DOWN": 503}
HTTP_STATUS_OF_CLASS: Final[Mapping[type[ReplError], int]] = {
    UsageError: 400,
    ConfigInvalid: 400,
    PermissionRefused: 403,
    NoSuchThing: 404,
    Refused: 409,
    NotConfirmed: 409,
    TimedOut: 504,
}


def caller_gone(verb_name: str) -> Refused:
    """Return the error for a command whose caller has disconnected or timed out."""
    return Refused(
        f"{verb_name} was not run.",
        "its client disconnected or timed out",
        "replctl status, then repeat the command if it is still needed",
        code="CALLER_GONE",
    )


def http_status(error: ReplError) -> int:
    """Return the HTTP status for an error, or 500 if the error has no mapping."""
    return HTTP_STATUS_OF_CODE.get(error.code) or HTTP_STATUS_OF_CLASS.get(type(error), 500)


def error_object(error: ReplError) -> JsonObject:
    """Return the body of an error response."""
    return {"error": error.to_json()}


def parse_body(verb_name: str, body: bytes) -> JsonObject:
    """Return the arguments of a verb, with defaults filled in. Raises UsageError.

    An empty body means `{}`. An unknown key is an error and is never ignored, because the caller
    may have relied on it to make the command safe.
    """
    fields = (RELOAD if verb_name == "config reload" else VERBS[verb_name]).fields
    try:
        given = json.loads(body) if body.strip() else {}
    except RecursionError as error:
        raise _usage(verb_name, "the body is not JSON: it is nested too deep") from error
    except ValueError as error:
        raise _usage(verb_name, f"the body is not JSON: {error}") from error
    if not isinstance(given, dict):
        raise _usage(verb_name, "the body is not a JSON object")
    for key, value in given.items():
        if key not in fields:
            allowed = ", ".join(fields) or "none"
            raise _usage(verb_name, f"unknown key {key!r}; the keys of {verb_name} are: {allowed}")
        expected = fields[key]
        if type(value) is not expected.kind and not (value is None and expected.default is None):
            raise _usage(verb_name, f"{key} is {expected.meaning}, not {json.dumps(value)}")
        if isinstance(value, str) and not value.isascii() and not _encodable(value):
            raise _usage(verb_name, f"{key} contains a lone surrogate: {json.dumps(value)}")
    return {key: given.get(key, expected.default) for key, expected in fields.items()}


def _encodable(text: str) -> bool:
    """Return whether `text` can be encoded for the worker and the log.

    JSON can express a lone surrogate, which UTF-8 cannot.
    """
    return not any(0xD800 <= ord(letter) < 0xE000 for letter in text)


def _usage(verb_name: str, why: str) -> UsageError:
    return UsageError(
        f"{verb_name}: the request cannot be used", why, f"replctl {verb_name} --help"
    )
