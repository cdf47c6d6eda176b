"""A watch on the certificates that this node depends on. It only reports."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from nbdserver.admission import Credentials
from repl.api.problems import problem_status
from repl.api.schema import CertificateStatus
from repl.config.settings import Config
from repl.node.supervisor import file_work
from repl.node.supervisor.reload_steps import Commit
from repl.node.tasks import Tasks

if TYPE_CHECKING:
    from repl.config.certificates import Used

#: The files may be replaced without a reload.
POLL_INTERVAL_S: Final = 30.0
#: Unusable files are likely being copied.
RETRY_INTERVAL_S: Final = 2.0
#: A problem that lasts gets its event again after this time.
REMINDER: Final = datetime.timedelta(days=1)
#: The most NBD clients whose certificates are kept. Those that expire last give way.
CLIENTS_MAX: Final = 64


class CertificateWatch:
    """The last known state of each certificate. `emit` takes an event's code, text and fields."""

    def __init__(self, config: Config, emit: Callable[..., None]) -> None:
        self._config = config
        self._emit = emit
        self._files: list[Used] = []
        #: By name: the certificate that each NBD client showed last.
        self._clients: dict[str, Used] = {}
        #: By use and name: the code of the last event about a problem, and its time.
        self._reported: dict[tuple[str, str], tuple[str, datetime.datetime]] = {}
        self._fingerprints: dict[str, str] = {}
        self._polling = Tasks()

    async def start(self) -> None:
        """Read the files, and go on watching them."""
        await self.close()
        config = self._config
        if config.tls is not None or config.failover.certificates is not None:
            await self.poll()
            self._polling.start(self._run(), "watch the certificates")

    async def close(self) -> None:
        await self._polling.close()

    async def prepare(self, config: Config, _undo: contextlib.AsyncExitStack) -> Commit:
        """Take part in a reload. It forgets the clients that were warned of, until they return."""

        async def commit() -> None:
            now, self._config = _now(), config
            clients = self._clients.items()
            self._clients = {name: used for name, used in clients if used.problem(now) is None}
            await self.start()

        return commit

    async def _run(self) -> None:
        while True:
            is_unusable = any(each.certificate.defect for each in self._files)
            await asyncio.sleep(RETRY_INTERVAL_S if is_unusable else POLL_INTERVAL_S)
            await self.poll()

    async def poll(self) -> None:
        """Read the files once, and emit the events that are due."""
        with contextlib.suppress(OSError):  # no thread can be started now
            self._files = await file_work.run(_read, self._config)
        for use, certificate, _ in self._files:
            new, path = certificate.fingerprint, certificate.path
            if new and self._fingerprints.setdefault(use, new) != new:
                self._fingerprints[use] = new
                text = f"{path} has changed, and is valid until {certificate.expires:%F}."
                self._emit("CERTIFICATE_CHANGED", text, use=use, path=path, fingerprint=new)
        self._report()

    def on_client(self, client: Credentials) -> None:
        """Note the certificate that an NBD client has shown."""
        if not client.names or not client.expires_time_s:
            return
        from repl.config.certificates import CLIENT, Used
        from repl.system.tls.inspection import Certificate

        name, clients = client.names[0], self._clients
        expires = datetime.datetime.fromtimestamp(client.expires_time_s, datetime.UTC)
        clients[name] = Used(CLIENT, Certificate(name, "", client.fingerprint, expires))
        if len(clients) > CLIENTS_MAX:
            del clients[max(clients, key=lambda key: clients[key].certificate.expires or expires)]
        self._report()

    def _report(self) -> None:
        now, before = _now(), self._reported
        self._reported = {}
        for used in [*self._files, *self._clients.values()]:
            if (problem := used.problem(now)) is None:
                continue
            use, name, path = used.use, used.certificate.name, used.certificate.path
            code, at = before.get((use, name), ("", now))
            if code != problem.code or now - at >= REMINDER:
                code, at = problem.code, now
                text = f"{problem.why[0].upper()}{problem.why[1:]}. Next: {problem.advice}"
                self._emit(code, text, use=use, name=name, path=path)
            self._reported[use, name] = code, at

    def status(self) -> list[CertificateStatus]:
        """Return the field `certificates` of the node's status."""
        now = _now()
        return [_status(each, now) for each in [*self._files, *self._clients.values()]]


def _read(config: Config) -> list[Used]:
    # Imported in the thread, and only by a node that has certificates.
    from repl.config.certificates import read_certificates

    return read_certificates(config, _now())


def _status(used: Used, now: datetime.datetime) -> CertificateStatus:
    certificate, problem = used.certificate, used.problem(now)
    expires = certificate.expires
    return {
        "use": used.use,
        "name": certificate.name,
        "path": certificate.path,
        "fingerprint": certificate.fingerprint,
        "expires_time_s": None if expires is None else expires.timestamp(),
        "problem": None
        if problem is None
        else problem_status(problem.code, problem.why, problem.advice),
    }


def _now() -> datetime.datetime:
    return datetime.datetime.now(datetime.UTC)
