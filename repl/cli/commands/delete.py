"""`replctl delete` and `undelete`: moving a volume into the wastebasket, and out of it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import click

from repl.api import cluster_commands as commands
from repl.api.orders import TIMEOUT_S, Reply, request
from repl.cli import parameters, previews
from repl.cli.commands.catalogue import (
    finish,
    order,
    preview,
    require_wastebasket,
    waiting_options,
    where,
)
from repl.cli.output import Session, pass_session, write_words
from repl.cli.targets import outdated_answer
from repl.cluster.catalogue.requests.preview import Preview, describe
from repl.messages import units
from repl.messages.errors import ReplError
from repl.messages.refusals import live_volume_refusal, shared_name_refusal
from repl.messages.sanitize import one_line

_id_option = click.option(
    "--id",
    "volume_id",
    metavar="ID",
    help="Choose a copy in the wastebasket by the id that `list --deleted` shows. The id of a "
    "volume stands for all its copies.",
)


@click.command()
@click.argument("name", metavar="VOL", type=parameters.VOLUME)
@click.option("--confirm", metavar="VOL", help="The volume's name, to confirm without a prompt.")
@click.option(
    "--purge",
    is_flag=True,
    help="Erase the data at once, so that it cannot be undeleted. This also works for a volume "
    "that is already deleted.",
)
@click.option(
    "--former-on",
    metavar="NODE",
    type=parameters.NODE,
    help="Keep the volume, and erase only the old replica that a move or a rebuild has left on "
    "NODE.",
)
@_id_option
@previews.DRY_RUN
@waiting_options(TIMEOUT_S)
@pass_session
def delete(
    session: Session,
    /,
    name: str,
    confirm: str | None,
    purge: bool,
    former_on: str | None,
    volume_id: str | None,
    dry_run: bool,
    **waiting: Any,
) -> None:
    """Delete VOL from the cluster. By default, you can undelete it for a day.

    Its nodes keep its replicas and snapshots in their wastebaskets for that time ([cluster]
    keep_deleted), but erase them earlier if they need the space. `replctl list --deleted` shows
    them, and `replctl undelete` brings the volume back.

    The volume's services are stopped first. If one does not stop, or anything else uses the volume,
    nothing is deleted. Its backups are never deleted with it.
    """
    asked = _Deletion(name, volume_id or "", former_on or "", purge)
    cluster = request(session.client, commands.ClusterList())  # without a catalogue, it refuses
    if volume_id or purge:
        require_wastebasket(cluster)
    volume = _live_volume(cluster, name, volume_id)
    arguments = _arguments(asked, cluster, volume)
    if dry_run:
        preview(session, commands.ClusterDelete, **arguments)
        return

    keep_s = 0
    if volume and not asked.erases and not _is_unfilled(volume):
        keep_s = _say_what_is_kept(cluster, volume)
    subject = _subject(asked, cluster)
    if confirm or not _has_later_daemon(cluster):
        stake = _describe_for_older_daemon(subject, keep_s)
        previews.confirm(name, confirm, asked.confirming_command, lambda: stake)
    else:
        arguments = _confirm_preview(session, asked, arguments)

    try:
        reply = order(session, commands.ClusterDelete, name, **waiting, **arguments)
    except ReplError as error:
        if keep_s and error.code == "NODE_LAGS":
            error.advice += _way_back(name, keep_s)
        raise
    finish(session, reply, _outcome(asked, subject, keep_s, is_changed=reply["changed"]))


@dataclass(frozen=True, slots=True)
class _Deletion:
    """What the command line asks for. An option that is not given is ""."""

    name: str
    volume_id: str
    former_on: str
    purge: bool

    @property
    def erases(self) -> bool:
        """Whether the data is erased at once, and does not go into the wastebasket."""
        return self.purge or bool(self.former_on)

    @property
    def confirming_command(self) -> str:
        """The same command, in the form that needs no prompt."""
        words = ["replctl delete", self.name]
        if self.volume_id:
            words.append(f"--id {self.volume_id}")
        if self.former_on:
            words.append(f"--former-on {self.former_on}")
        if self.purge:
            words.append("--purge")
        return " ".join([*words, f"--confirm {self.name}"])


def _live_volume(cluster: Reply, name: str, volume_id: str | None) -> Reply | None:
    """Return the catalogue's volume of this name, unless `volume_id` is another one's."""
    named = [each for each in cluster["volumes"] if each["name"] == name and each["id"]]
    if volume_id is None and len(named) > 1:
        raise shared_name_refusal(name, {each["id"]: each["nodes"] for each in named})
    return next((each for each in named if volume_id in (None, each["id"])), None)


def _arguments(asked: _Deletion, cluster: Reply, volume: Reply | None) -> dict[str, Any]:
    """Return the arguments of `ClusterDelete` that this daemon's release takes."""
    arguments: dict[str, Any] = {"name": asked.name, "former_on": asked.former_on}
    if "deleted" in cluster:  # else the daemon is of release 0.3
        # The request names the volume that was confirmed, even if another one gets its name.
        arguments["id"] = volume["id"] if volume else asked.volume_id
        arguments["purge"] = asked.purge
    if volume and asked.purge and not asked.former_on:
        arguments |= _live_purge(cluster, volume, asked.volume_id)
    return arguments


def _is_unfilled(volume: Reply) -> bool:
    """Return whether a volume is still being copied from its source, so that nothing is kept."""
    return bool(volume["is_creating"] and volume.get("source"))


def _subject(asked: _Deletion, cluster: Reply) -> str:
    """Return the words for what is deleted."""
    for copy in cluster.get("deleted", ()):
        if asked.volume_id and copy.get("copy_id") == asked.volume_id:
            return f"the copy {asked.volume_id} of {asked.name} on {copy['node']}"
    if asked.former_on:
        return f"the data that {asked.former_on} kept of {asked.name}"
    return asked.name


def _confirm_preview(
    session: Session, asked: _Deletion, arguments: dict[str, Any]
) -> dict[str, Any]:
    """Prompt with the daemon's preview, and return the arguments. Raises NotConfirmed."""
    shown, arguments = _ask_what_is_lost(session, arguments)
    previews.confirm(asked.name, None, asked.confirming_command, lambda: describe(shown))
    if not (asked.volume_id or asked.former_on):
        named = _live_volume(request(session.client, commands.ClusterList()), asked.name, None)
        if named and named["id"] != arguments["id"]:
            raise outdated_answer(f"the volume {asked.name}")
    present, _ = _ask_what_is_lost(session, arguments)
    if not shown.covers(present):
        raise outdated_answer(f"the state of {asked.name}")
    return arguments


def _ask_what_is_lost(
    session: Session, arguments: dict[str, Any]
) -> tuple[Preview, dict[str, Any]]:
    """Return the daemon's preview, and the arguments that delete exactly that.

    The request is then for what the prompt shows, even if the name passes on meanwhile.
    """
    question = commands.ClusterDelete(**arguments, dry_run=True, despite_use=True)
    shown = request(session.client, question)
    return Preview.from_json(shown["preview"]), arguments | {"id": arguments["id"] or shown["id"]}


def _outcome(asked: _Deletion, subject: str, keep_s: int, *, is_changed: bool) -> str:
    if not is_changed:
        return "" if asked.former_on else f"{asked.name} is deleted already."
    if asked.erases:
        return f"Erased {subject}."
    if keep_s:
        return f"Deleted {subject}. {_way_back(asked.name, keep_s)}"
    return f"Deleted {subject}."


def _way_back(name: str, keep_s: int) -> str:
    return f"For up to {_duration(keep_s)}, this brings it back:  replctl undelete {name}"


def _live_purge(cluster: Reply, volume: Reply, volume_id: str) -> dict[str, Any]:
    """Return the further arguments of a purge of a live volume. Refuse one that names an id.

    The daemon refuses that too, but one of release 0.4 would not, and only after the prompt.
    """
    if volume_id:
        raise live_volume_refusal(volume["name"], volume_id)
    return {"is_live": True} if _has_later_daemon(cluster) else {}


def _has_later_daemon(cluster: Reply) -> bool:
    """Return whether the daemon that has given this listing is of a release after 0.4."""
    own = (each for each in cluster["nodes"] if each["name"] == cluster["node"])
    return any("feature_level" in each for each in own)


def _describe_for_older_daemon(what: str, keep_s: int) -> str:
    fate = f"kept for up to {_duration(keep_s)}" if keep_s else "ERASED"
    return (
        f"This deletes {what}. Its data and snapshots will be {fate}.\n"
        "The running repld is of an older release, and cannot say whether that is in use."
    )


def _duration(seconds: int) -> str:
    return units.describe_duration(seconds)


def _say_what_is_kept(cluster: Reply, volume: Reply) -> int:
    """Warn of each node that will keep nothing. Return the longest time that one keeps it."""
    times_s = {
        each["name"]: each.get("keep_deleted_s")
        for each in cluster["nodes"]
        if each["name"] in volume["nodes"]
    }
    for node, keep_s in times_s.items():
        if not keep_s:
            why = "its keep_deleted is 0" if keep_s == 0 else "its release has no wastebasket"
            write_words(one_line(f"Warning: {node} will keep nothing of {volume['name']}: {why}."))
    return max((keep_s or 0 for keep_s in times_s.values()), default=0)


@click.command()
@click.argument("name", metavar="VOL", type=parameters.VOLUME)
@click.option("--as", "new_name", metavar="NAME", type=parameters.VOLUME, help="Its new name.")
@_id_option
@click.option("--from", "node", metavar="NODE", type=parameters.NODE, help="Use the copy on NODE.")
@click.option("--lose-data", is_flag=True, help="Accept a replica that may lack writes.")
@waiting_options(TIMEOUT_S)
@pass_session
def undelete(
    session: Session,
    /,
    name: str,
    new_name: str | None,
    volume_id: str | None,
    node: str | None,
    lose_data: bool,
    **waiting: Any,
) -> None:
    """Bring the deleted volume VOL back, with its snapshots and its settings.

    The nodes keep deleted replicas in their wastebaskets for a while, and the command uses the
    newest of those copies. If it cannot tell which that is, it lists them, and you choose one with
    --id. The result is a new volume, whose second replica is built while it is in use. A service
    that would collide with one of another volume is not enabled.
    """
    require_wastebasket(request(session.client, commands.ClusterList()))
    arguments: dict[str, Any] = {
        "new_name": new_name or "",
        "id": volume_id or "",
        "node": node or "",
    }
    subject = new_name or name
    reply = order(
        session,
        commands.ClusterUndelete,
        subject,
        **waiting,
        **arguments,
        name=name,
        lose_data=lose_data,
    )
    sentence = f"{subject} is back, {where(reply['entry'])}."
    if not reply["entry"]["in_sync"]:
        sentence += f" Its second replica is being built:  replctl list {subject}"
    if reply["entry"].get("pvc"):
        command = f"replctl persistent-volumes {subject} | kubectl create -f -"
        reply["notes"].append(f"To bind it to its claim again:  {command}")
    finish(session, reply, sentence)
