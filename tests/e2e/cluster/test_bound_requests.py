"""Every route and every command that names a volume stays with the one that it found first.

A new route or command fails here until it is bound, or is listed with a reason.
"""

import json
import os
import re
import shlex

import click
import pytest

from repl.api import cluster_commands, commands
from repl.api.binding import HEADER
from repl.api.client import Client, DelegatedClient
from repl.api.declaration import DECLARED, arguments_of
from repl.cli.main import cli, main
from repl.messages.errors import NoSuchThing
from tests.e2e.cluster.test_delayed_commands import back_up, keep_a_version, make
from tests.support.listing import ctl
from tests.support.three_replicas import running_nodes

pytestmark = pytest.mark.slow

NAME = "walked"
OTHER_ID = "f" * 16
_NAMING_ARGUMENTS = {"name", "volume", "source", "remove"}
#: These are sent with POST, but change no data.
HARMLESS = ("/backup-table", "/backup-progress")

#: The arguments of the routes that have the volume in their body.
ARGUMENTS = {
    cluster_commands.ClusterCreate: {"name": "copy", "source": f"{NAME}@good"},
    cluster_commands.ClusterDelete: {"name": NAME},
    cluster_commands.ClusterMove: {"name": NAME, "leaving": "beta"},
    cluster_commands.ClusterRename: {"name": NAME, "new_name": "other"},
    cluster_commands.ClusterRestoreBegin: {"name": NAME},
    cluster_commands.ClusterRestoreFinish: {"name": NAME},
    cluster_commands.ClusterSet: {"name": NAME, "settings": "snapshots.daily=1"},
    commands.Reload: {"remove": NAME},
}
UNBOUND_ROUTES = {
    cluster_commands.ClusterImport: "it takes the files as they are, and changes no data",
    cluster_commands.ClusterUndelete: "it names a deleted volume, and has a test of its own",
    cluster_commands.ImageAbandon: "it needs an id",
    cluster_commands.ImageFinish: "it needs an id",
    cluster_commands.ImageOpen: "it needs an id",
    cluster_commands.MakeRoom: "the volume only says who needs the space",
    commands.DetachSnapshots: "it only removes read-only devices",
    commands.Route: "it gives addresses, and a node admits only a ticket with the id",
}

#: The words after each command. They lead to a request that changes something.
WORDS = {
    "backup create": "VOL STORE --here",
    "backup follow": "STORE home VOL --confirm=VOL",
    "backup restore": "STORE latest --volume=VOL --confirm=VOL",
    "clone": "VOL@good copy",
    "connect": "VOL",
    "continue": "VOL",
    "create": "copy --from=VOL@good",
    "delete": "VOL --purge --confirm=VOL",
    "demote": "VOL --drop-clients",
    "disconnect": "VOL",
    "export": "VOL FILE",
    "failover pause": "VOL",
    "failover resume": "VOL",
    "move": "VOL --from=beta --confirm=VOL",
    "promote": "VOL --lose-data=VOL",
    "rename": "VOL other",
    "resync": "VOL --full --from=PRIMARY --confirm=VOL",
    "services start": "VOL",
    "services stop": "VOL",
    "set": "VOL snapshots.daily=1 --confirm=VOL",
    "snapshot create": "VOL",
    "snapshot delete": "VOL good",
    "snapshot rollback": "VOL good --confirm=VOL",
    "splitbrain resolve": "VOL --keep=alpha --confirm=VOL",
    "switch": "VOL --drop-clients",
    "undo delete": "VOL 1 --confirm=VOL",
    "volume adopt": "VOL --discard --confirm=VOL",
    "volume grow": "VOL 16M --overwrite=PRIMARY --confirm=VOL",
    "volume restart": "VOL --drop-clients",
    "volume start": "VOL",
    "volume stop": "VOL --drop-clients",
}
ON_THE_SECONDARY = {"promote", "resync", "undo delete", "volume adopt"}
UNWALKED_COMMANDS = {
    "it changes no data, and delivers none": {
        "backup mark",
        "events",
        "failover status",
        "get",
        "import",
        "list",
        "metadata dump",
        "persistent-volumes",
        "snapshot list",
        "splitbrain show",
        "status",
        "undo list",
        "wait",
    },
    "its volume does not exist yet": {"cluster init", "volume create"},
    "it goes by the store, or by this node's device": {"backup prune", "detach"},
    "it begins with the volume's status, and needs a standby": {"backup activate", "backup update"},
    "it takes the steps of `backup create`": {"backup run"},
    "it opens the version as `undo image` does": {"undo export"},
    "it reads only a snapshot with the id that it has found": {"snapshot mount"},
    "test_delayed_commands.py delays it": {
        "attach",
        "mount",
        "undelete",
        "undo image",
        "verify",
        "volume remove",
    },
}


@pytest.fixture(scope="module")
def replicas():
    """Yield the primary and the secondary of a volume with a snapshot and an undo version."""
    with running_nodes(3) as nodes:
        primary = make(nodes, NAME)
        secondary = nodes["beta" if primary.name == "alpha" else "alpha"]
        keep_a_version(secondary, NAME)
        make(nodes, "home")
        yield primary, secondary


@pytest.fixture(scope="module")
def store(replicas, tmp_path_factory):
    words = back_up(replicas[0], NAME, tmp_path_factory.mktemp("backups"))
    ctl(replicas[0], "backup", "create", "home", *words)
    return words


def names_a_volume(kind):
    is_in_body = _NAMING_ARGUMENTS & arguments_of(kind).keys()
    return "NAME" in kind.route or bool(kind.route and is_in_body)


@pytest.mark.parametrize(
    "kind",
    [kind for kind in DECLARED.values() if names_a_volume(kind) and kind not in UNBOUND_ROUTES],
    ids=lambda kind: kind.__name__,
)
def test_a_route_refuses_a_request_that_means_another_volume(replicas, kind):
    client = DelegatedClient(str(replicas[0].control), f"{NAME} entry_id {OTHER_ID}")
    request = (kind(), NAME) if "NAME" in kind.route else (kind(**ARGUMENTS[kind]),)
    with pytest.raises(NoSuchThing, match="meanwhile"):
        client.run(*request)


def commands_with_a_volume(command=cli, path=()):
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from commands_with_a_volume(command.get_command(context, name), (*path, name))
    elif any("VOL" in (each.metavar or "") for each in command.params):
        yield " ".join(path)


def test_every_command_with_a_volume_is_walked_or_has_a_reason():
    assert set(commands_with_a_volume()) == set(WORDS).union(*UNWALKED_COMMANDS.values())


class Change(BaseException):
    """Ends a command at its first request that would change something."""


@pytest.mark.parametrize("command", WORDS)
def test_a_change_has_an_id_from_the_first_reply(replicas, store, monkeypatch, tmp_path, command):
    send, replies = Client._request, []

    def request(client, method, path, arguments=None, timeout_s=10, headers=()):
        is_query = method == "GET" or arguments.get("dry_run") or path.endswith(HARMLESS)
        is_about_it = NAME in f"{path} {arguments}" or path == "/v1/cluster"
        if is_about_it and not is_query:
            raise Change("".join(each for each in headers if each.startswith(HEADER)))
        reply = send(client, method, path, arguments, timeout_s, headers)
        if is_about_it:
            replies.append(reply)
        return reply

    words = f"{command} {WORDS[command]}".replace("STORE", shlex.join(store))
    words = words.replace("VOL", NAME).replace("PRIMARY", replicas[0].name)
    words = words.replace("FILE", os.fspath(tmp_path / "image"))
    monkeypatch.setattr(Client, "_request", request)
    with pytest.raises(Change) as change:
        main(["--socket", str(replicas[command in ON_THE_SECONDARY].control), *shlex.split(words)])
    meant = re.search(r"_id (\w+)", str(change.value))
    assert not replies or (meant and meant[1] in json.dumps(replies[0]))
