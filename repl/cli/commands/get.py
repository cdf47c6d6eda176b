"""`replctl get VOL [KEY]`: a volume's settings, in the form that `replctl set` takes."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from typing import cast

import click

from repl.api.commands import SettingsShow
from repl.api.volume_settings import SettingsResult, SettingStatus
from repl.cli import parameters
from repl.cli.output import Session, pass_session
from repl.config.key_index import PLACED_KEYS
from repl.config.redaction import REMOVED
from repl.messages.errors import UsageError
from repl.messages.settings import REPLACE_A_REPLICA, restart, restart_in_turn, unknown_key

#: A longer cell, such as a list of services, pushes only its own row to the right.
_COLUMN_MAX = 34


@click.command()
@parameters.volume
@click.argument("key", metavar="[KEY]", required=False)
@click.option(
    "--bare", is_flag=True, help="Print only KEY=VALUE, one per line, quoted for a shell."
)
@pass_session
def get(session: Session, volume: str, key: str | None, bare: bool) -> None:
    """Show the settings of VOL, with their defaults and whether a change needs a restart.

    `replctl set` takes each KEY=VALUE as it is printed. A key without a value is not set. KEY may
    also name a group, such as backup. `replctl explain KEY` describes a key.

    A value that may be secret, such as the arguments of a program, is shown as [removed]. If you
    pass that back to `replctl set`, the volume keeps its present value.
    """
    result = cast(SettingsResult, session.client.run(SettingsShow(), volume))
    if key is not None:
        result["settings"] = _chosen(result, key)
    session.object(dict(result))
    if bare:
        session.data("\n".join(map(_word, result["settings"])))
        return
    session.data("\n".join(_table(result["settings"])))
    for note in _notes(result):
        session.say(note)


def _chosen(result: SettingsResult, key: str) -> list[SettingStatus]:
    """Return the setting `key`, those in its group, or the one it is a part of."""
    volume = result["volume"]
    settings = result["settings"]
    chosen = [
        each
        for each in settings
        if f"{each['key']}.".startswith(f"{key}.")
        or (key.startswith(f"{each['key']}.") and _takes_table(each))
    ]
    if chosen:
        return chosen
    if key in PLACED_KEYS or key == "replicas":
        raise UsageError(
            f"{key} is not among the settings of {volume}.",
            "the status shows a volume's size and replicas",
            f"replctl status {volume} --verbose",
        )
    why, next_step = unknown_key(key, [each["key"] for each in settings])
    raise UsageError(f"{volume} has no such setting.", why, next_step)


def _takes_table(setting: SettingStatus) -> bool:
    return setting["value"] is None or isinstance(setting["value"], dict)


def _word(setting: SettingStatus) -> str:
    text = setting["text"]
    return f"{setting['key']}={shlex.quote(text) if text else ''}"


def _table(settings: list[SettingStatus]) -> Iterator[str]:
    rows = [("SETTING", "CHANGES", "DEFAULT")]
    rows += [(_word(each), _when(each), each["default"]) for each in settings]
    widths = [
        max(len(cell) for cell in column if len(cell) <= _COLUMN_MAX)
        for column in zip(*rows, strict=True)
    ]
    for row in rows:
        yield "  ".join(map(str.ljust, row, widths)).rstrip()


def _when(setting: SettingStatus) -> str:
    if setting["pending_on"]:
        return "waits for a restart"
    return "at a restart" if setting["needs_restart"] else "at once"


def _notes(result: SettingsResult) -> Iterator[str]:
    volume = result["volume"]
    waiting = [each for each in result["settings"] if each["pending_on"]]
    if keys := [each["key"] for each in waiting]:
        nodes = sorted({node for each in waiting for node in each["pending_on"]})
        what = f"To apply {', '.join(keys)} on {', '.join(nodes)}"
        if REPLACE_A_REPLICA.isdisjoint(keys):
            yield f"{what}:  {restart_in_turn(volume)}"
        else:
            yield f"{what}, run there:  {restart(volume)}"
    if any(each["is_redacted"] for each in result["settings"]):
        where = "The file has it." if result["file"] else f"To see it:  replctl list {volume}"
        yield f"{REMOVED} stands for text that may be secret. {where}"
    if result["file"]:
        yield (
            f"These are the settings on {result['node']}. To change one, edit [volumes.{volume}] "
            f"in {result['file']} or its conf.d on each node, then:  replctl config reload"
        )
