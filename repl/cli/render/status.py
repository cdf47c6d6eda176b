"""The text of `replctl status`: the verdict, one line per peer, then reasons and next steps.

Every state is shown as a word. Colour only repeats it, and is used only on a terminal. Nothing is
animated. Lines are never wrapped, so that they can be searched with grep. `rich` is imported only
when the table is drawn.
"""

from __future__ import annotations

import io
from collections.abc import Iterator
from typing import TYPE_CHECKING, TextIO

from repl import units
from repl.api import health
from repl.api.health import Finding, Level
from repl.api.status import Node, Peer, Volume
from repl.cli.render import progress
from repl.cli.render.remarks import clients, failover, permits, remarks, services
from repl.sanitize import one_line

if TYPE_CHECKING:
    from rich.console import Console

LINE_CELLS_MAX = 4000
"""Wider than any line, so that the table is never wrapped or cut."""
_COLUMNS = (
    ("VOLUME", False),
    ("ROLE", False),
    ("SERVICE", False),
    ("REDUNDANCY", False),
    ("SIZE", True),
    ("PEER", False),
    ("LINK", False),
    ("STATE", False),
    ("BEHIND", True),
)
_COLOURS = {Level.OK: "bold green", Level.DEGRADED: "bold yellow", Level.CRITICAL: "bold red"}
_REPLICATION_WORDS = {
    "established": "in sync",
    "settling": "comparing",
    "sync-source": "resyncing",
    "sync-target": "resyncing",
    "verify-source": "verifying",
    "verify-target": "verifying",
}


def render_status(node: Node, stream: TextIO) -> str:
    """Return the whole status text, with the colours and characters that `stream` supports."""
    verdict = health.judge_node(node)
    header, *rows = (row.rstrip() for row in _table(node, stream))
    unicode = is_unicode(stream)
    lines = [_headline(node, verdict, len(header), stream)]
    if node.volumes:
        lines.append(header)
    remaining = iter(rows)
    for volume in node.volumes:
        for peer in volume.peers or (None,):
            lines.append(next(remaining))
            if peer is not None and peer.resync is not None:
                lines.append("   " + one_line(progress.line(peer, peer.resync, unicode)))
    lines += [f" {word:<8} {sentence}" for word, sentence in _summaries(node)]
    lines += [f" {word:<5} {sentence}" for word, sentence in _explanations(node)]
    return "\n".join(lines)


def is_unicode(stream: TextIO) -> bool:
    """Return whether bars may be drawn with block characters."""
    encoding = getattr(stream, "encoding", None) or "ascii"
    return encoding.lower().replace("-", "") in ("utf8", "utf8sig")


def _headline(node: Node, verdict: Finding, width: int, stream: TextIO) -> str:
    from rich.text import Text

    left = f" {verdict.level.name}  {one_line(verdict.sentence)}"
    right = f"node {one_line(node.name)}"
    if node.uptime_s is not None:
        right += f", up {units.describe_duration(node.uptime_s)}"
    gap = max(3, width - len(left) - len(right))
    text = Text(left + " " * gap + right)
    text.stylize(_COLOURS[verdict.level], 1, 1 + len(verdict.level.name))
    console = _console(stream)
    console.print(text, soft_wrap=True)
    return _drawn(console)[0]


def _table(node: Node, stream: TextIO) -> list[str]:
    """Return the header and one line per row, aligned."""
    from rich.table import Table
    from rich.text import Text

    table = Table(box=None, pad_edge=True, padding=(0, 1), show_edge=False, header_style="bold")
    for title, is_number in _COLUMNS:
        table.add_column(title, justify="right" if is_number else "left", no_wrap=True)
    for volume in node.volumes:
        cells = _volume_cells(volume)
        for peer in volume.peers or (None,):
            table.add_row(*(Text(one_line(cell)) for cell in (*cells, *_peer_cells(volume, peer))))
            cells = [""] * len(cells)
    console = _console(stream)
    console.print(table)
    return _drawn(console)


def _console(stream: TextIO) -> Console:
    """Return a console like `stream` that draws into memory, so that no output is partial."""
    from rich.console import Console

    return Console(
        file=io.StringIO(),
        force_terminal=stream.isatty() or None,
        width=LINE_CELLS_MAX,
        highlight=False,
    )


def _drawn(console: Console) -> list[str]:
    assert isinstance(console.file, io.StringIO)
    return console.file.getvalue().splitlines()


def _volume_cells(volume: Volume) -> list[str]:
    size = "unknown" if volume.size_bytes is None else units.format_size(volume.size_bytes)
    return [volume.name, volume.role, _service(volume), _redundancy(volume), size]


def _peer_cells(volume: Volume, peer: Peer | None) -> list[str]:
    if peer is None:
        return ["none", "", "", ""]
    connected = peer.connection_state == "connected"
    behind = "unknown"
    # A disconnected node that is not up-to-date itself cannot know what its peer has.
    can_know = connected or volume.disk_state == "up-to-date"
    if peer.out_of_sync_bytes is not None and can_know:
        behind = units.format_size(peer.out_of_sync_bytes)
    return [peer.name, _link(peer), _peer_state(peer), behind]


def _link(peer: Peer) -> str:
    if peer.connection_state != "connected":
        return peer.connection_state
    if peer.slow is not None:
        return f"slow {peer.slow.for_s:.1f} s"
    if peer.round_trip_s is None:
        return "up"
    return f"up {peer.round_trip_s * 1000:.1f} ms"


def _service(volume: Volume) -> str:
    if volume.serving:
        return "frozen" if volume.frozen else "serving"
    if volume.worker_silent:
        return "no response"
    if volume.problem is not None:
        return "stopped" if volume.is_stopped else "closed"
    if volume.is_forwarding:
        return "forwarding"
    if volume.resume_pending:
        return "resuming"
    return "not serving" if volume.role == "primary" else "standby"


def _redundancy(volume: Volume) -> str:
    """Return how many replicas are known to be up-to-date now."""
    linked = [peer for peer in volume.peers if peer.connection_state == "connected"]
    good = (volume.disk_state == "up-to-date") + sum(
        peer.disk_state == "up-to-date" for peer in linked
    )
    total = 1 + len(volume.peers)
    if not good:
        return "unknown"
    return f"{good} of {total} " + ("replica" if total == 1 else "replicas")


def _peer_state(peer: Peer) -> str:
    if peer.replication_state == "established" and peer.disk_state != "up-to-date":
        return f"replica is {peer.disk_state}"
    return _REPLICATION_WORDS.get(peer.replication_state, peer.replication_state)


def _summaries(node: Node) -> Iterator[tuple[str, str]]:
    """Yield the state of each volume's failover, services and clients, if it has them."""
    for volume in node.volumes:
        prefix = f"{volume.name}: " if len(node.volumes) > 1 else ""
        for word, summary in (("Failover", failover), ("Services", services), ("Clients", clients)):
            if sentence := summary(volume):
                yield word, one_line(prefix + sentence)


def _explanations(node: Node) -> Iterator[tuple[str, str]]:
    """Yield the lines below the table: for each volume what is wrong, why, and what to run."""
    for listener in node.waiting_listeners:
        yield "Why", one_line(f"{listener.why}.")
        yield "Next", one_line(listener.next_step)
    for volume in node.volumes:
        prefix = f"{one_line(volume.name)}: " if len(node.volumes) > 1 else ""
        finding, problem = health.judge_volume(volume), volume.problem
        why, next_step = volume.why, volume.next_step
        if problem is not None:
            yield "What", f"{prefix}{one_line(problem.what)}  [{one_line(problem.code)}]"
            why = problem.why or (why if why != problem.what else "")
            next_step = problem.next_step or next_step
        elif (blocker := health.services_blocker(volume)) and blocker.why == finding.sentence:
            why = f"{blocker.why}; {why}" if why else f"{blocker.why}."
            next_step = blocker.next_step
        elif not why and finding.level is not Level.OK:
            why = f"{finding.sentence}."
        if not next_step and finding.level is not Level.OK:
            next_step = _default_next_step(volume)
        notes = [] if volume.is_stopped else list(remarks(volume))
        if why:
            more = "".join(f"; {note}" for note in notes)
            yield "Why", prefix + one_line(f"{why.rstrip('.')}{more}." if more else why)
        else:
            yield from (("Note", prefix + one_line(f"{note}.")) for note in notes)
        yield from (("Given", prefix + one_line(words)) for words in permits(volume))
        if next_step:
            yield "Next", prefix + one_line(next_step)


def _default_next_step(volume: Volume) -> str:
    """Return the next step for a volume for which the daemon gives none."""
    connected = all(peer.connection_state == "connected" for peer in volume.peers)
    if volume.role == "secondary" and not connected and volume.promotable is not None:
        # For a disconnected secondary, show what its promotion would need.
        return volume.promotable.next_step
    if volume.space_low_bytes is not None:
        return f"free some space under the backing of {volume.name} on this node"
    if volume.is_in_sync and volume.failover is not None and volume.failover.blockers:
        return volume.failover.blockers[0].next_step
    if volume.forwarding is not None and volume.forwarding.refusal is not None:
        return volume.forwarding.refusal.next_step
    return ""
