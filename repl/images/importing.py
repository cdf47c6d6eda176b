"""Create a volume from an image.

The cluster makes a blank volume that admits no client. This process writes the image into it as a
restore, on whichever node is primary. Only its last request lets clients in.
"""

from __future__ import annotations

import contextlib
import os
from dataclasses import dataclass
from typing import Any, Final

from repl.api import orders
from repl.api.client import Client
from repl.api.cluster_commands import ClusterCreate, ImageAbandon, ImageFinish, ImageOpen
from repl.api.images import writer_ticket
from repl.attach.client.connect import NoConnection
from repl.attach.links import linked
from repl.backup.observer import Observer
from repl.backup.restoring.apply import Writer
from repl.config.kinds import BLOCK_BYTES, SIZE_BYTES_MIN
from repl.images.sink import Sink
from repl.images.source import SourceImage
from repl.messages.errors import Refused, ReplError, UsageError
from repl.messages.sanitize import one_line
from repl.messages.steps import Advice
from repl.messages.units import format_size

#: Added to a request's own time, so that the daemon's error comes first.
MARGIN_S: Final = 30.0


@dataclass(frozen=True, slots=True)
class Import:
    """One run of `create --from FILE`. `timeout_s` limits each wait for the nodes."""

    client: Client
    image: SourceImage
    name: str
    observer: Observer
    timeout_s: float | None

    def run(self, arguments: dict[str, Any]) -> orders.Reply:
        """Create the volume, and return the result as `create` does. Raises ReplError.

        arguments: those of `ClusterCreate`. A size of 0 stands for the image's.
        """
        arguments = arguments | {
            "size_bytes": self._volume_size(arguments["size_bytes"]),
            "image": one_line(self.image.path),
        }
        created = orders.request(self.client, ClusterCreate(**arguments, wait_s=0))
        volume = {"name": self.name, "id": created["entry"]["id"]}
        try:
            self._wait(ClusterCreate, arguments | volume)
            opened = self.client.run(ImageOpen(**volume), timeout_s=ImageOpen.timeout_s + MARGIN_S)
            finish = ImageFinish(**volume, node=opened["node"], ticket=opened["ticket"], wait_s=0)
            self._write(opened, finish)
        except ReplError as error:
            self._explain(error, is_removed=self._abandon(volume))
            raise
        except KeyboardInterrupt:
            if not self._abandon(volume):
                self.observer.warn(f"{self.name} may be left unfinished:  replctl list {self.name}")
            raise
        is_degraded = arguments.get("allow_degraded", False)
        reply = self._wait(ImageFinish, volume | {"allow_degraded": is_degraded})
        notes = list(dict.fromkeys([*self.image.notes, *created["notes"], *reply["notes"]]))
        return reply | {"changed": True, "notes": notes, "format": self.image.format}

    def _volume_size(self, wanted_bytes: int) -> int:
        needed_bytes = max(SIZE_BYTES_MIN, -(-self.image.size_bytes // BLOCK_BYTES) * BLOCK_BYTES)
        if wanted_bytes and wanted_bytes < needed_bytes:
            raise UsageError(
                f"Cannot create {self.name}.",
                f"the image needs {format_size(needed_bytes)} ({needed_bytes} bytes)",
                "give a larger size, or none",
            )
        return wanted_bytes or needed_bytes

    def _wait(
        self, kind: type[ClusterCreate | ImageFinish], arguments: dict[str, Any]
    ) -> orders.Reply:
        waiting = arguments | {"only_wait": True}
        with self.observer.waiting(self.name) as show:
            return orders.order(
                self.client, kind, self.name, self.timeout_s, False, show, **waiting
            )

    def _write(self, opened: orders.Reply, finish: ImageFinish) -> None:
        """Write the image, and end the restore while its connection is still open."""
        node = opened["node"]
        try:
            with linked(self.client, self.name, [node], writer_ticket(opened["export"])) as sock:
                writer = Writer("", opened["export"], lambda _timeout_s: sock.dup())
                with contextlib.closing(writer):
                    self._convert(writer)
                    writer.drain()
                    self.client.run(finish, timeout_s=finish.timeout_s + MARGIN_S)
        except (NoConnection, OSError) as error:
            raise Refused(
                f"{self.name} was not created.",
                one_line(f"{node} has stopped taking its data: {error}"),
                "see the cause, and repeat the command:  replctl list",
                code="IMPORT_INTERRUPTED",
            ) from error

    def _convert(self, writer: Writer) -> None:
        image = self.image
        label = one_line(f"{self.name}: importing {os.path.basename(image.path)}")
        with (
            contextlib.closing(Sink(image.size_bytes, writer.send)) as sink,
            self.observer.running(label) as progress,
        ):
            image.copy_to(
                sink, lambda done: progress(int(image.size_bytes * done / 100), image.size_bytes)
            )

    def _abandon(self, volume: dict[str, Any]) -> bool:
        """Have the unfinished volume removed. Return whether it is gone."""
        try:
            self.client.run(ImageAbandon(**volume))
        except ReplError:
            return False
        return True

    def _explain(self, error: ReplError, *, is_removed: bool) -> None:
        """Add to an error what has become of the volume."""
        name = self.name
        error.why = error.why or error.what
        if is_removed:
            error.what = f"{name} was not created."
            if error.code == "NODE_LAGS":  # its advice is to wait
                error.advice = Advice("see the cause, and repeat the command:  replctl list")
            return
        error.what = f"The import of {name} has not been confirmed."
        error.why += (
            f"\nunless it has finished, {name} admits no client, and is removed once all its nodes "
            "are up"
        )
        error.advice = Advice(f"see its state, and then repeat the command:  replctl list {name}")
