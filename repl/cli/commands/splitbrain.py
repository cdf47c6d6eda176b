"""`replctl splitbrain show` and `resolve`: compare both histories and keep one.

Both commands give the same output on either node. The daemon's reply is validated field by field,
like the status.
"""

from __future__ import annotations

from typing import Any

import click

from repl.api.commands import SplitBrainResolve, SplitBrainShow
from repl.api.splitbrain import no_pair_to_resolve
from repl.cli import parameters
from repl.cli.commands.undo import Outlook, undo_outlook
from repl.cli.confirm import confirm_by_name
from repl.cli.output import Session, format_time, pass_session, write_words
from repl.cli.targets import same_volume, unchanged
from repl.messages import units
from repl.messages.errors import NoSuchThing, Refused
from repl.messages.sanitize import one_line
from repl.messages.steps import Advice

#: A description of each generation origin.
_MADE = {
    "first-contact": "first handshake of two new replicas",
    "adopted": "adopted as the volume's data",
    "promoted": "promoted",
    "alone": "continued degraded",
    "joined": "a replica joined",
    "peer-dead": "promoted with --peer-dead",
    "data-lost": "promoted with --lose-data",
}
CLIENTS_SHOWN = 4


@click.group(no_args_is_help=False)
def splitbrain() -> None:
    """Inspect two diverged replicas, and keep one."""


@splitbrain.command()
@parameters.volume
@pass_session
def show(session: Session, volume: str) -> None:
    """Show where the replicas of VOL diverged and what each side did since."""
    found = session.client.run(SplitBrainShow(), volume)
    if session.as_json:
        session.object(found)
    elif found.get("split_brain") is True:
        session.data("\n".join(_picture(found)))
    else:
        if found.get("unresolved") is True and _text(found, "third"):
            text = f"is in a split-brain: {_text(found, 'why').rstrip('.')}"
        elif found.get("unresolved") is True:
            text = f"was in a split-brain at the last contact with {_text(found, 'peer')}, which "
            text += "must be connected to show or resolve it; it is not connected"
        else:
            text = f"is not in a split-brain: {_text(found, 'why') or 'no reason given'}"
        session.data(f"{volume} {text}.")
        if _text(found, "next"):
            session.data(f"Next    {_text(found, 'next')}")


@splitbrain.command()
@parameters.volume
@click.option(
    "--keep",
    metavar="NODE",
    type=parameters.NODE,
    required=True,
    help="The node whose replica is kept. Writes that only the other node has are discarded.",
)
@click.option("--confirm", metavar="VOL", help="The volume's name, to confirm without a prompt.")
@pass_session
def resolve(session: Session, volume: str, keep: str, confirm: str | None) -> None:
    """Keep one replica of VOL and overwrite the blocks that differ on the other."""
    session.client.keep_to(volume)

    def identify() -> object:
        found = session.client.run(SplitBrainShow(), volume)
        return _discarded(found, keep), _outlook(session, volume, keep, found).fits

    with (
        same_volume(session.client, volume, confirm),
        unchanged("the split-brain", confirm, identify),
    ):
        _confirm(session, volume, keep, confirm)
    reply = session.client.run(SplitBrainResolve(keep=keep), volume)
    session.done(reply, f"{keep} is kept.")


def _discarded(found: dict[str, Any], keep: str) -> list[object]:
    """Return what tells how much the other side has written since the fork."""
    # A primary writes without a new generation. It must be demoted, so its role changes.
    keys = "generations", "role", "changed_bytes_at_most"
    others = (side for side in _tables(found, "sides") if side.get("node") != keep)
    return [side.get(key) for side in others for key in keys]


def _confirm(session: Session, volume: str, keep: str, confirm: str | None) -> None:
    """Raise if the resolution is impossible, or if the operator does not confirm it."""
    found = session.client.run(SplitBrainShow(), volume)
    _check(volume, keep, found)
    if _text(found, "third") and (keep == found["third"] or found.get("split_brain") is not True):
        raise no_pair_to_resolve(volume, _text(found, "node"), _text(found, "peer"), keep)
    if confirm is None and found.get("split_brain") is not True:
        # Do not prompt for an impossible action. With --confirm, the daemon refuses it.
        raise Refused(
            f"{volume} is not in a split-brain.",
            _text(found, "why"),
            Advice.from_json(found).mapped(one_line),
            code="NOT_SPLIT",
        )
    command = f"replctl splitbrain resolve {volume} --keep {keep} --confirm {volume}"
    outlook = _outlook(session, volume, keep, found)
    loss = f"every change that {keep} lacks is overwritten on the other node"
    confirm_by_name(volume, confirm, command, lambda: _stake(volume, keep, found, outlook), loss)
    if confirm and not outlook.fits:
        write_words(outlook.text)


def _check(volume: str, keep: str, found: dict[str, Any]) -> None:
    """Refuse a node that has no replica, before prompting for confirmation."""
    nodes = [name for name in (_text(found, key) for key in ("node", "peer", "third")) if name]
    if keep not in nodes:
        raise NoSuchThing(
            f"{volume} has no replica on {keep}.",
            f"its replicas are on: {', '.join(nodes) or 'unknown nodes'}",
            f"replctl splitbrain show {volume}",
            code="NO_SUCH_PEER",
        )


def _outlook(session: Session, volume: str, keep: str, found: dict[str, Any]) -> Outlook:
    """Tell whether the losing node has room for what the resolution overwrites."""
    if found.get("split_brain") is not True:
        return Outlook(True, "")  # the daemon refuses the command
    loser = _text(found, "peer" if keep == _text(found, "node") else "node")
    most = found.get("differing_bytes_at_most")
    return undo_outlook(session, volume, loser, most if isinstance(most, int) else None)


def _stake(volume: str, keep: str, found: dict[str, Any], outlook: Outlook) -> str:
    """Describe what the choice discards, for the confirmation prompt."""
    lost = [side for side in _tables(found, "sides") if _text(side, "node") != keep]
    names_lost = ", ".join(_text(side, "node") for side in lost)
    return "\n".join(
        [
            *_picture(found),
            f"You keep {keep}: what only {names_lost} has of {volume} since the fork is "
            "overwritten.",
            outlook.text,
        ]
    )


def _picture(found: dict[str, Any]) -> list[str]:
    volume, sides = _text(found, "volume"), _tables(found, "sides")
    nodes = [_text(side, "node") for side in sides]
    lines = [f"{volume} is in a split-brain: {' and '.join(nodes)} have diverged."]
    fork = found.get("fork")
    if isinstance(fork, dict):
        lines.append(
            f"Fork    generation {_count(fork, 'counter')} is the last that both replicas have "
            f"({_made(fork)}, {_moment(fork)})"
        )
    for side in sides:
        lines += ["", *_side(side)]
    lines += ["", f"Differ  {_difference(found)}"]
    if _text(found, "why"):
        lines.append(f"Why     {_text(found, 'why')}")
    choices = "   or   ".join(
        f"replctl splitbrain resolve {volume} --keep {node}" for node in nodes
    )
    step = _text(found, "next")
    showing = f"replctl splitbrain show {volume}"
    if step in ("", showing):
        lines.append("Loss    the changes of the node that is not kept; copy what you need first")
    lines.append(f"Next    {choices if step in ('', showing) else step}")
    if step in ("", showing) and any(_text(side, "role") == "primary" for side in sides):
        lines.append(f"        first, on the node to be discarded: replctl demote {volume}")
    return lines


def _side(side: dict[str, Any]) -> list[str]:
    changed = side.get("changed_bytes_at_most")
    amount = "its changed blocks are unknown"
    if isinstance(changed, int) and not isinstance(changed, bool) and changed >= 0:
        amount = f"changed {units.format_size(changed)} at most"
    head = f"{_text(side, 'node'):<7} {_text(side, 'role')}, {_text(side, 'disk_state')}"
    marks = [
        text
        for key, text in (
            ("kept", "it was chosen to be kept, and the choice is stored"),
            ("agreed", "it agreed to discard its writes, or etcd showed it to be outdated"),
        )
        if side.get(key) is True
    ]
    return [
        f"{head}{_clients(side)}; {amount}",
        *(f"        {text}" for text in marks),
        *(f"        {_generation(entry)}" for entry in _tables(side, "generations")),
        *_left_out(side),
    ]


def _clients(side: dict[str, Any]) -> str:
    count, listed = side.get("clients"), side.get("client_names")
    if not isinstance(count, int):
        return ""
    found = listed if isinstance(listed, list) else []
    known = [one_line(name) for name in found if isinstance(name, str)][:CLIENTS_SHOWN]
    more = ", ..." if count > len(known) > 0 else ""
    shown = f" ({', '.join(known)}{more})" if known else ""
    return f", {count} client{'s' * (count != 1)}{shown}"


def _left_out(side: dict[str, Any]) -> list[str]:
    count = side.get("generations_left_out")
    return [f"        and {count} between them"] if isinstance(count, int) and count > 0 else []


def _generation(entry: dict[str, Any]) -> str:
    permit = _text(entry, "permit")
    why = f": {permit}" if permit else ""
    wrote = "acknowledged writes" if entry.get("answered") is True else "acknowledged no write"
    return (
        f"{_moment(entry)}  {_made(entry)}{why}  (generation {_count(entry, 'counter')}, {wrote})"
    )


def _made(entry: dict[str, Any]) -> str:
    origin = _text(entry, "origin")
    return _MADE.get(origin, origin or "made in an unknown way")


def _difference(found: dict[str, Any]) -> str:
    most, size = found.get("differing_bytes_at_most"), found.get("size_bytes")
    if not isinstance(most, int) or not isinstance(size, int) or min(most, size) < 0:
        return "by an unknown amount"
    if found.get("differing_known_from_maps") is not True:
        return f"in unknown blocks: all {units.format_size(size)} are compared by digest"
    return (
        f"at most {units.format_size(most)} of {units.format_size(size)}: the blocks that either "
        "side changed; of those, only what really differs is copied"
    )


def _moment(entry: dict[str, Any]) -> str:
    return format_time(entry.get("made_at_s")) or "at an unknown time"


def _text(fields: dict[str, Any], key: str) -> str:
    found = fields.get(key)
    return one_line(found) if isinstance(found, str) else ""


def _count(fields: dict[str, Any], key: str) -> str:
    found = fields.get(key)
    return str(found) if isinstance(found, int) else "?"


def _tables(fields: dict[str, Any], key: str) -> list[dict[str, Any]]:
    found = fields.get(key)
    return [item for item in found if isinstance(item, dict)] if isinstance(found, list) else []
