"""What all calls share: their status codes, and one call at a time for each volume."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from typing import Final

from grpc import StatusCode

from repl.messages import errors

#: A call waits this long for an earlier one on the same volume.
TURN_WAIT_S: Final = 10.0

#: These tell a sidecar that the operation may still be under way.
PENDING: Final = (StatusCode.ABORTED, StatusCode.UNAVAILABLE, StatusCode.DEADLINE_EXCEEDED)

#: The status for an error of `repld`: by its code, or else by its class.
_BY_CODE: Final = {
    "VOLUME_EXISTS": StatusCode.ALREADY_EXISTS,
    "NO_PLACE": StatusCode.RESOURCE_EXHAUSTED,
    "GROW_NO_ROOM": StatusCode.RESOURCE_EXHAUSTED,
    "SNAPSHOT_LIMIT": StatusCode.RESOURCE_EXHAUSTED,
    "SETTING_REFUSED": StatusCode.INVALID_ARGUMENT,
    "VOLUME_BUSY": StatusCode.ABORTED,
    "HOLDER_SYNCING": StatusCode.ABORTED,
    "ATTACH_BUSY": StatusCode.ABORTED,
    "CATALOGUE_UNAVAILABLE": StatusCode.UNAVAILABLE,
    "NODE_UNREACHABLE": StatusCode.UNAVAILABLE,
    "NODE_SILENT": StatusCode.UNAVAILABLE,
    "NOT_PRIMARY": StatusCode.UNAVAILABLE,
}
_BY_CLASS: Final = {
    errors.UsageError: StatusCode.INVALID_ARGUMENT,
    errors.DaemonUnreachable: StatusCode.UNAVAILABLE,
    errors.NoSuchThing: StatusCode.NOT_FOUND,
    errors.Refused: StatusCode.FAILED_PRECONDITION,
    errors.TimedOut: StatusCode.DEADLINE_EXCEEDED,
    errors.PermissionRefused: StatusCode.PERMISSION_DENIED,
}


class CallFailed(Exception):
    """A call ends with this status. The text says what happened, why, and what to do."""

    def __init__(self, status: StatusCode, text: str) -> None:
        super().__init__(text)
        self.status = status


def invalid(text: str) -> CallFailed:
    """Return the failure for a request that no retry makes valid."""
    return CallFailed(StatusCode.INVALID_ARGUMENT, text)


def failure_of(error: errors.ReplError) -> CallFailed:
    """Return the failure that tells the orchestrator of an error of `repld`."""
    status = _BY_CODE.get(error.code) or _BY_CLASS.get(type(error), StatusCode.INTERNAL)
    return CallFailed(status, "; ".join(error.lines().splitlines()))


@contextlib.contextmanager
def unless(*codes: str) -> Iterator[None]:
    """Ignore the errors of `repld` that have one of these codes."""
    try:
        yield
    except errors.ReplError as error:
        if error.code not in codes:
            raise


class Turns:
    """Lets one call at a time work on each volume or snapshot."""

    def __init__(self) -> None:
        self._taken: set[str] = set()
        self._changed = threading.Condition()

    @contextlib.contextmanager
    def at(self, key: str) -> Iterator[None]:
        """Wait for the turn. Raises CallFailed (ABORTED) if an earlier call keeps it."""
        with self._changed:
            if not self._changed.wait_for(lambda: key not in self._taken, TURN_WAIT_S):
                raise CallFailed(StatusCode.ABORTED, f"An earlier call still works on {key}.")
            self._taken.add(key)
        try:
            yield
        finally:
            with self._changed:
                self._taken.remove(key)
                self._changed.notify_all()
