"""The time for which a reload's weaker rule deletes nothing that existed before the reload.

It applies to `keep_deleted`, and to the `snapshots` of a volume in the files. Each has a file in
`STATE_DIR/grace/`, so that a restart does not end it. The functions that take `state_dir` block.
"""

from __future__ import annotations

import dataclasses
import json
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from repl.cluster.catalogue.model.wastebasket import time_left_s
from repl.config.retention import GRACE_S
from repl.node.clock import volume_now_s
from repl.system.boot import boot_id
from repl.system.files import replace_file
from repl.system.typed_json import JsonReader

WASTEBASKET: Final = "wastebasket"


def snapshots_of(volume: str) -> str:
    """Return the subject that stands for a volume's scheduled snapshots.

    volume: its id, which outlasts a rename and an import. Its name does if that is not known.
    """
    return f"snapshots.{volume}"


@dataclass(frozen=True, slots=True)
class Moment:
    """A reading of the time of day, and of the clock that counts from this boot."""

    time_s: int
    boot: str
    uptime_s: int

    @classmethod
    def now(cls) -> Moment:
        return cls(int(time.time()), boot_id(), int(volume_now_s()))


@dataclass(frozen=True, slots=True)
class Grace:
    """The field names are the stored format."""

    began: Moment
    duration_s: int

    def left_s(self, now: Moment) -> float:
        """Return its rest. The time of day counts only for the time before this boot."""
        if now.boot == self.began.boot != "":
            return max(self.began.uptime_s + self.duration_s - now.uptime_s, 0)
        age_at_boot_s = now.time_s - now.uptime_s - self.began.time_s
        return max(time_left_s(age_at_boot_s, self.duration_s) - now.uptime_s, 0)

    def covers(self, made_at_s: int, now: Moment) -> bool:
        """Return whether something of this time must stay for now."""
        return made_at_s <= self.began.time_s and self.left_s(now) > 0


#: Stands in for a missing file.
NONE: Final = Grace(Moment(0, "", 0), 0)


def _path_of(state_dir: str, subject: str) -> Path:
    return Path(state_dir, "grace", f"{subject}.json")


def begin(state_dir: str, subject: str, duration_s: float = GRACE_S) -> None:
    """Record a grace from now on. It ends no sooner than one that runs. Raises OSError."""
    now = Moment.now()
    duration_s = max(duration_s, _read(state_dir, subject, NONE).left_s(now))
    path = _path_of(state_dir, subject)
    path.parent.mkdir(mode=0o700, exist_ok=True)
    replace_file(path, json.dumps(dataclasses.asdict(Grace(now, int(duration_s)))).encode(), 0o600)


def load(state_dir: str, subject: str) -> Grace:
    """Return the last grace, which may have ended. A damaged one begins anew. Raises OSError."""
    anew = Grace(Moment.now(), GRACE_S)
    if (found := _read(state_dir, subject, anew)) is anew:
        begin(state_dir, subject)
    return found


def _read(state_dir: str, subject: str, if_damaged: Grace) -> Grace:
    try:
        fields = json.loads(_path_of(state_dir, subject).read_bytes())
        return JsonReader().read(Grace, fields, "grace")
    except FileNotFoundError:
        return NONE
    except (ValueError, RecursionError):
        return if_damaged
