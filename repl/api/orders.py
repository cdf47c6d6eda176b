"""A client's side of a change of the catalogue: give the order, and wait for its effect."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from repl.api import cluster_commands as commands
from repl.api import progress
from repl.api.client import Client
from repl.messages.errors import (
    NoSuchThing,
    Refused,
    ReplError,
    TimedOut,
    UsageError,
    is_error_code,
)
from repl.messages.sanitize import one_line
from repl.messages.steps import Advice, Step

#: How long one request waits, and so how often the progress is shown.
REQUEST_S = 1
TIMEOUT_S = 120.0
#: While etcd elects a leader, the wait goes on.
OUTAGE_S = 15.0
#: A deletion stops the services before it answers.
SERVICES_STOP_S = 3600.0

Reply = dict[str, Any]
#: Takes what an order waits for, and the percentage that is done if there is one.
ShowLag = Callable[[str, float | None], None]


def request(client: Client, command: commands.OrderCommand | commands.ClusterList) -> Reply:
    """Run a command of the catalogue. A daemon of an older release gets a clear error."""
    try:
        is_slow = isinstance(command, commands.ClusterDelete)
        return client.run(command, timeout_s=SERVICES_STOP_S if is_slow else None)
    except UsageError:
        if "cluster" in client.status():
            raise
        what, why = "The running repld has no catalogue.", "it has no [cluster] table, or is older"
        raise Refused(
            what, why, Step(command="replctl volume create", where="each node"), code="NO_CATALOGUE"
        ) from None


def order(
    client: Client,
    kind: type[commands.OrderCommand],
    subject: str,
    timeout: float | None,
    background: bool,
    show: ShowLag,
    **arguments: Any,
) -> Reply:
    """Give an order and wait for its effect. Raises ReplError that says which node lags."""
    began_s = time.monotonic()
    first = reply = request(client, kind(**arguments, wait_s=0 if background else REQUEST_S))
    # A daemon that says `changed` also takes the id, so that the wait is for this very volume.
    found = first.get("id") or first.get("entry", {}).get("id")
    if found and "changed" in first and kind is not commands.ClusterUndelete:
        arguments["id"] = found
    answered_s = time.monotonic()
    while not (reply["done"] or background):
        lags = reply["waiting"]
        is_late = timeout is not None and time.monotonic() - began_s >= timeout
        if is_late or all(each["is_stuck"] for each in lags):
            raise _lagging(subject, lags, _notes(first, reply))
        going_on = [each for each in lags if not each["is_stuck"]]
        shown = next((each for each in going_on if each["percent"] is not None), going_on[0])
        text = f"{shown['node']}: {shown['why']}"
        if (percent := shown["percent"]) is None:
            show(text, None)
        else:
            show(f"{percent} %   {text}", min(percent, progress.PERCENT_MAX))
        arguments["only_wait"] = True
        try:
            reply = request(client, kind(**arguments, wait_s=REQUEST_S))
            answered_s = time.monotonic()
        except ReplError as error:
            if error.code not in ("CATALOGUE_UNAVAILABLE", "DAEMON_UNREACHABLE"):
                raise
            if error.code == "DAEMON_UNREACHABLE" or time.monotonic() - answered_s > OUTAGE_S:
                error.what = f"The change of {subject} is recorded. {error.what}"
                raise
            time.sleep(REQUEST_S)
        if found and reply.get("entry", {}).get("id", found) != found:
            why = "another volume has that name now"
            raise NoSuchThing(f"{subject} was deleted or renamed meanwhile.", why, "replctl list")
    if "notes" in reply:
        reply["notes"] = _notes(first, reply)
    return reply | {"changed": first.get("changed", True)}


def _notes(first: Reply, last: Reply) -> list[str]:
    return list(dict.fromkeys([*first.get("notes", ()), *last.get("notes", ())]))


def cancel_move(client: Client, name: str, send: Callable[[], Reply]) -> Reply:
    """Return the result of `send`, which cancels a move. Raises Refused if the move has finished.

    The new replica may join before the cancellation reaches the primary. The entry then no longer
    tells that there was a move, so only a listing from before can show it.
    """
    volumes = request(client, commands.ClusterList())["volumes"]
    before = next((each for each in volumes if each["name"] == name and each["move"]), None)
    reply = send()
    after = reply["entry"]
    if before is not None and after.get("backings") != before.get("backings"):
        raise Refused(
            f"The move of {name} was not cancelled.",
            f"the new replica on {before['move']['to']} had already replaced the old one",
            f"replctl list {name}",
            code="MOVE_FINISHED",
        )
    return reply


def _lagging(subject: str, lags: list[Reply], notes: list[str]) -> ReplError:
    """Return the error for a change that lags. It is recorded, so its `notes` still apply."""
    first = max(lags, key=lambda each: (each["is_stuck"], bool(each["code"])))
    lines = list(dict.fromkeys(one_line(f"{each['node']}: {each['why']}") for each in lags))
    code = first["code"] if first["is_stuck"] and is_error_code(first["code"]) else "NODE_LAGS"
    return (TimedOut if code == "NODE_LAGS" else Refused)(
        f"The change of {subject} is recorded, but is not in effect everywhere.",
        "\n".join([*lines[:8], *map(one_line, notes)]),
        Advice.from_json(first).mapped(one_line)
        or "it continues by itself; watch it:  replctl list",
        code=code,
    )
