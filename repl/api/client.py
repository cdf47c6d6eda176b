"""HTTP/JSON over the daemon's control socket, with the standard library only.

Every failure becomes a `ReplError` with its code: no daemon, no permission, no response, or a
malformed one. An error that the daemon reports is raised as that error. The client never repeats a
request. After a failure, the caller must check whether its command was run.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, cast
from urllib.parse import quote, urlencode

from repl import __version__
from repl.api.binding import HEADER, Binding, Bindings, require_meant
from repl.api.unix_http import OK, Connection
from repl.messages import errors
from repl.messages.steps import Advice, Step

if TYPE_CHECKING:
    from repl.api.declaration import Command
    from repl.api.schema import ProblemStatus, VolumeStatus

READ_TIMEOUT_S = 10.0
"""How long the daemon may take to respond to a query before it counts as unreachable."""
ACTION_TIMEOUT_S = 120.0
"""How long a command may take. A demotion drains and syncs before it returns."""
RESPONSE_BYTES_MAX = 64 << 20
FOLLOW_TIMEOUT_S = 30.0
"""An event stream has a keepalive every few seconds. Without one, the daemon hangs."""
#: How every release refuses a volume's verb or query that it lacks.
_UNKNOWN_REQUEST = re.compile(
    r"there is no verb .*|GET /v1/volumes/.*: (Not Found|Method Not Allowed)"
)
_START = Advice(
    Step("start it", "systemctl start repld"), Step("or in the foreground", "repld --config FILE")
)


#: The codes with which a node without a replica reports that the volume's nodes are away.
NODES_AWAY = frozenset({"NODE_UNREACHABLE", "NODE_SILENT"})


def holder_socket_path(control_path: str) -> str:
    """Return where a daemon takes the devices that hold a volume on its own node."""
    return f"{control_path}.hold"


def former_volume_refusal(name: str, namesake: ProblemStatus) -> errors.Refused:
    """Return the error for a command about this node's replica, if that is of a former volume."""
    what = f"This node has no replica of the present {name}."
    return errors.Refused(what, namesake["why"], Advice.from_json(namesake), code="FORMER_VOLUME")


def require_here(volume: dict[str, Any]) -> dict[str, Any]:
    """Return a volume's status, unless it is another node's. Raises Refused."""
    if namesake := volume.get("namesake"):
        raise former_volume_refusal(volume["name"], namesake)
    if node := volume.get("answered_by"):
        # A Tab completion uses this module, and has no time for these.
        from repl.api.commands import no_replica_here
        from repl.api.replicas import other_replicas

        others = other_replicas(cast("VolumeStatus", volume))
        raise no_replica_here(volume["name"], [node, *(each["name"] for each in others)])
    return volume


class Client:
    """One daemon, named by the path of its control socket. Each call is one connection.

    `explain_absence` takes that path, and may return a better error than "start the daemon".
    """

    def __init__(
        self,
        socket_path: str,
        explain_absence: Callable[[str], errors.ReplError | None] = lambda _path: None,
    ) -> None:
        self.socket_path = socket_path
        self._explain_absence = explain_absence

    def status(self) -> dict[str, Any]:
        """Return the status of the node and all its volumes."""
        return self._request("GET", "/v1/status")

    def status_with(self, name: str) -> dict[str, Any]:
        """Return this node's status, or if only other nodes have the volume, that of one."""
        status = self.status()
        own = [each["name"] for each in status["volumes"] if not each.get("is_former")]
        if "cluster" not in status or name in own:
            return status
        return self._request("GET", f"/v1/status?{urlencode({'volume': name})}")

    def version(self) -> dict[str, Any]:
        """Return the daemon's `version` and, from newer daemons, its `build`."""
        return self._request("GET", "/v1/version")

    def volume(self, name: str, timeout_s: float = READ_TIMEOUT_S) -> dict[str, Any]:
        """Return the status of one volume, an element of the status's `volumes`."""
        return self._request("GET", f"/v1/volumes/{quote(name)}", timeout_s=timeout_s)

    def volume_here(self, name: str) -> dict[str, Any]:
        """Return the status of this node's own replica. Raises Refused if only others have one."""
        return require_here(self.volume(name))

    def run(
        self, command: Command, volume: str = "", timeout_s: float | None = None
    ) -> dict[str, Any]:
        """Run a command on the volume, or one of the whole node, and return its result."""
        method, path = command.route.replace("NAME", quote(volume)).split()
        headers = self._headers_for(command, volume)
        if method == "GET":
            return self._request(method, path, headers=headers)
        timeout_s = ACTION_TIMEOUT_S if timeout_s is None else timeout_s
        return self._request(method, path, vars(command), timeout_s, headers)

    def events(
        self,
        after: int | None,
        volume: str | None,
        *,
        follow: bool,
        alive: Callable[[], None] = lambda: None,
    ) -> Iterator[dict[str, Any]]:
        """Yield the daemon's events; with `follow` also new ones, until the stream ends.

        `alive` is called for each keepalive of an idle stream.
        """
        query = {"follow": "1"} if follow else {}
        query |= {"after": str(after)} if after is not None else {}
        query |= {"volume": volume} if volume is not None else {}
        connection = self._open(FOLLOW_TIMEOUT_S if follow else READ_TIMEOUT_S)
        try:
            status = connection.request("GET", f"/v1/events?{urlencode(query)}")
            if status != OK:
                self._decode(status, connection.read_body(RESPONSE_BYTES_MAX))
            for line in connection.read_lines(RESPONSE_BYTES_MAX):
                if line.strip():
                    yield self._decode(OK, line)
                else:
                    alive()
        except OSError as failure:
            raise self._connection_lost("GET", failure) from failure
        finally:
            connection.close()

    def keep_to(self, _volume: str) -> None:
        """Learn which volume has the name, before a slow step or a reply that does not tell."""

    def require_same(self, _volume: str) -> None:
        """Raise NoSuchThing if the name has passed on. It is for a step that sends no request."""

    def meaning_of(self, _volume: str) -> str:
        """Return the text of a name's binding, for another process; "" if it has none."""
        return ""

    def _headers_for(self, _command: Command, _volume: str) -> list[str]:
        return []

    def _open(self, timeout_s: float) -> Connection:
        try:
            return Connection(self.socket_path, timeout_s)
        except OSError as failure:
            raise self._not_connected(failure) from failure

    def _request(
        self,
        method: str,
        path: str,
        arguments: dict[str, Any] | None = None,
        timeout_s: float = READ_TIMEOUT_S,
        headers: Sequence[str] = (),
    ) -> dict[str, Any]:
        connection = self._open(timeout_s)
        body = "" if arguments is None else json.dumps(arguments)
        try:
            status = connection.request(method, path, body, headers)
            data = connection.read_body(RESPONSE_BYTES_MAX)
        except TimeoutError as failure:
            raise self._no_response(method, timeout_s) from failure
        except OSError as failure:
            raise self._connection_lost(method, failure) from failure
        finally:
            connection.close()
        try:
            return self._decode(status, data)
        except errors.UsageError as refusal:
            if _UNKNOWN_REQUEST.fullmatch(refusal.what) or refusal.why.startswith("unknown key"):
                self._refuse_other_release()
            raise

    def _refuse_other_release(self) -> None:
        """Raise Refused if the daemon is of another release, as it is just after an upgrade."""
        if (running := self.version().get("version")) != __version__:
            raise errors.Refused(
                "The running repld does not know this command.",
                f"it has version {running}, and this replctl has {__version__}",
                "after an upgrade, restart it:  systemctl restart repld",
                code="DAEMON_TOO_OLD",
            ) from None

    def _not_connected(self, failure: OSError) -> errors.ReplError:
        if isinstance(failure, PermissionError):
            return errors.PermissionRefused(
                f"Not allowed to use the control socket {self.socket_path}.",
                "this user may not write to the socket or search its directory",
                "run the command as root; to read the status, it is enough to be in the group "
                f"[node] status_group:  ls -l {self.socket_path}",
            )
        if isinstance(failure, TimeoutError):
            return self._no_response("GET", READ_TIMEOUT_S)
        reasons = {
            FileNotFoundError: "there is no such socket",
            ConnectionRefusedError: "nothing listens on it",
        }
        reason = reasons.get(type(failure), failure.strerror or str(failure))
        return self._explain_absence(self.socket_path) or errors.DaemonUnreachable(
            f"No repld responds on {self.socket_path}.",
            f"{reason}; repld is not running, or it uses another socket (--socket, $REPL_SOCKET)",
            _START,
        )

    def _no_response(self, method: str, timeout_s: float) -> errors.ReplError:
        if method == "GET":
            return errors.DaemonUnreachable(
                f"repld on {self.socket_path} does not respond.",
                f"it sent no response for {timeout_s:g} s",
                "check it:  systemctl status repld",
            )
        return errors.TimedOut(
            f"repld did not finish within {timeout_s:g} s.",
            "the command may still be run; it was not repeated",
            "check its outcome:  replctl status",
        )

    def _connection_lost(self, method: str, failure: Exception) -> errors.ReplError:
        outcome = "" if method == "GET" else "; it is not known whether the command was run"
        return errors.DaemonUnreachable(
            f"repld on {self.socket_path} closed the connection before it responded.",
            f"{str(failure) or type(failure).__name__}{outcome}",
            Advice(
                Step("check again", "replctl status"),
                Step("what happened", "journalctl --unit repld"),
            ),
        )

    def _decode(self, status: int, data: bytes) -> dict[str, Any]:
        try:
            if len(data) > RESPONSE_BYTES_MAX:
                raise ValueError(f"longer than {RESPONSE_BYTES_MAX} bytes")
            reply = json.loads(data)
            if not isinstance(reply, dict):
                raise ValueError("not an object")
            if status == OK:
                return reply
            if not isinstance(reply.get("error"), dict):
                raise ValueError("no error is named")
            error = errors.from_json(reply["error"])
        except (ValueError, TypeError, RecursionError) as failure:
            raise errors.ReplError(
                f"The response on {self.socket_path} cannot be understood.",
                f"HTTP status {status}: {failure}",
                "compare the versions of both sides:  replctl version",
            ) from failure
        raise error


class BoundClient(Client):
    """The client of one command, for which a name keeps meaning the volume that first answered.

    Only `run` is refused for a later volume of that name, so a watch of the status goes on.
    """

    @cached_property
    def _bindings(self) -> Bindings:
        return Bindings()

    def volume(self, name: str, timeout_s: float = READ_TIMEOUT_S) -> dict[str, Any]:
        status = super().volume(name, timeout_s)
        self._bindings.note_volume(name, status)
        return status

    def run(
        self, command: Command, volume: str = "", timeout_s: float | None = None
    ) -> dict[str, Any]:
        reply = super().run(command, volume, timeout_s)
        if volume:
            self._bindings.note_volume(volume, reply)
            if command.verb == "snapshots":
                self._bindings.note_snapshots(volume, reply.get("snapshots", ()))
            elif command.verb == "undo":
                self._bindings.note_undo_versions(volume, reply.get("versions", ()))
        elif command.verb == "list":
            deleted = [*reply.get("deleted", ()), *reply.get("deletions", ())]
            self._bindings.note_listing(reply["volumes"], deleted)
        elif (entry := reply.get("entry")) and entry.get("name") and entry.get("id"):
            self._bindings.note_entry(entry["name"], entry["id"])
        return reply

    def keep_to(self, volume: str) -> None:
        try:
            self.volume(volume)
        except errors.ReplError as error:  # a later request fails with better advice
            if error.code == "NO_SUCH_VOLUME" or error.code in NODES_AWAY:
                self._bindings.note_absence(volume)

    def require_same(self, volume: str) -> None:
        if (meant := self._bindings.for_volume(volume)) is None:
            return
        try:
            status = self.volume(volume)
        except errors.ReplError:
            return  # nothing tells of another volume, and the step needs no daemon
        ids = {key: status.get(key, "") for key in ("entry_id", "volume_id", "instance_id")}
        require_meant(meant, volume, **ids)

    def meaning_of(self, volume: str) -> str:
        return str(self._bindings.for_volume(volume) or "")

    def _headers_for(self, command: Command, volume: str) -> list[str]:
        meant = self._meant_by(command, volume)
        return [] if meant is None else [f"{HEADER}: {meant}"]

    def _meant_by(self, command: Command, volume: str) -> Binding | None:
        given = vars(command)
        if command.verb in ("snapshot-rollback", "undo-delete"):
            part = given.get("number") or given.get("name", "")
            return self._bindings.with_part(self._bindings.for_volume(volume), part)
        if volume:
            return self._bindings.for_volume(volume)
        if given.get("remove"):
            return self._bindings.for_volume(given["remove"])
        if given.get("source"):
            source, _, snapshot = given["source"].partition("@")
            return self._bindings.with_part(self._bindings.for_source(source), snapshot)
        name = quote(given.get("name", ""))
        if given.get("former_on"):
            return self._bindings.for_former_replicas(name, given.get("id", ""), given["former_on"])
        if command.verb in ("delete", "undelete"):
            return self._bindings.for_wastebasket(name)
        return self._bindings.for_catalogue(name)


class DelegatedClient(Client):
    """The client of a process that acts for a command, and so means that command's volume."""

    def __init__(self, socket_path: str, meant: str) -> None:
        """`meant` is a result of `meaning_of`."""
        super().__init__(socket_path)
        self._meant = meant

    def _headers_for(self, _command: Command, _volume: str) -> list[str]:
        return [f"{HEADER}: {self._meant}"] if self._meant else []
