"""`replctl volume remove`: take a volume out of the configuration files, and reload."""

from __future__ import annotations

from typing import Final

import click

from repl.api import config_edits
from repl.api.schema import VolumeStatus
from repl.api.status import is_in_sync, read_volume
from repl.api.usage import local_use
from repl.cli import parameters
from repl.cli.confirm import confirm_by_name
from repl.cli.output import Session, pass_session
from repl.cli.targets import same_redundancy, same_volume
from repl.config.file_edits import without_volume
from repl.messages.sanitize import one_line

_DATA: Final = "its backing file, snapshots and undo versions"


@click.command()
@click.argument("name", metavar="VOL", type=parameters.VOLUME)
@click.option(
    "--delete-data", is_flag=True, help="Also delete its backing file, metadata and snapshots."
)
@click.option("--confirm", metavar="VOL", help="The volume's name, to confirm without a prompt.")
@pass_session
def remove(session: Session, name: str, delete_data: bool, confirm: str | None) -> None:
    """Remove VOL from this node while the daemon runs. It must not be mounted or in use.

    Its data stays, unless --delete-data is given. The peer keeps its replica.
    """
    client = session.client
    volume = read_volume(client.volume_here(name))
    if (refusal := local_use(volume)) is not None:
        raise refusal
    command = f"replctl volume remove {name}" + (" --delete-data" if delete_data else "")
    loss = f"{_DATA} are deleted" if delete_data else "this node stops replicating it"

    def describe_stake() -> str:
        return _stake(read_volume(client.volume_here(name)), delete_data)

    with same_volume(client, name, confirm), same_redundancy(client, name, confirm):
        confirm_by_name(name, confirm, f"{command} --confirm {name}", describe_stake, loss)
    with config_edits.editing(client, name, removing=True) as (main, _node):
        edits = without_volume(main, name)
        doomed = name if delete_data else ""
        plan = config_edits.apply(client, main, edits, remove=name, delete_data=doomed)
    files, peers = [str(path) for path in edits], [peer["name"] for peer in volume["peers"]]
    on_peer = command if peers else None
    session.object(
        {"removed": name, "files": files, "run_on_peer": on_peer, "notes": plan["notes"]}
    )
    for line in (f"Removed {name} from {' and '.join(['this node', *files])}.", *plan["notes"]):
        session.say(one_line(line))
    if peers:
        session.say(f"If {peers[0]} still has it, remove it there with:  {command}")


def _stake(volume: VolumeStatus, delete_data: bool) -> str:
    data = f"{_DATA.capitalize()} are DELETED." if delete_data else "Its data stays in its backing."
    lines = [f"{volume['name']} will be stopped and removed from this node. {data}"]
    for peer in volume["peers"]:
        if peer["role"] == "primary":
            lines.append(f"{peer['name']} is primary, and loses its redundancy.")
    if not (volume["peers"] and is_in_sync(volume)):
        lines.append("No other replica is known to have all of its data.")
    return "\n".join(lines)
