"""The commands on what outlives a worker: the configuration, orders, and the stored metadata."""

from __future__ import annotations

import os

from repl.api import commands
from repl.api.commands import JsonObject
from repl.api.declaration import Command
from repl.api.replicas import third_of
from repl.api.volume_settings import SettingsResult, describe_replicas, describe_settings
from repl.cluster.catalogue.requests import orders
from repl.messages.errors import UsageError
from repl.messages.steps import Step
from repl.node.supervisor import file_work
from repl.node.supervisor.commands.call import Call, handles


@handles(commands.Reload)
async def reload(call: Call, command: commands.Reload) -> JsonObject:
    return dict(await call.reloader.reload(command))


@handles(commands.SettingsShow)
async def show_settings(call: Call, _command: commands.SettingsShow) -> JsonObject:
    name = call.name
    node = call.config.node.name
    entry_id = call.volumes[name].settings.entry_id
    result: SettingsResult = {
        "volume": name,
        "node": node,
        "source": "file",
        "file": os.path.abspath(call.config.file),
        "settings": [],
    }
    if not entry_id or call.participant is None:
        table = call.config.volume_tables.get(name, {})
        pending = {node: call.reloader.pending_keys(name)}
        result["settings"] = describe_settings(table, pending, in_catalogue=False)
        return dict(result)

    # Without etcd, this node's copy of the catalogue has the settings that it runs with.
    await call.participant.copy.try_refresh()
    view = call.participant.copy.view()
    entry = orders.find(view, name, entry_id)
    reports = {each.node: view.report_of(name, each) for each in entry.replicas}
    pending = {each: report.pending for each, report in reports.items() if report is not None}
    pending[node] = call.reloader.pending_keys(name)
    assert call.config.cluster is not None
    result["source"] = "catalogue"
    result["file"] = ""
    result["settings"] = [
        describe_replicas(entry.wanted_replicas, call.config.cluster.replicas),
        *describe_settings(entry.settings, pending, in_catalogue=True),
    ]
    return dict(result)


@handles(commands.ResyncPause)
@handles(commands.ResyncResume)
@handles(commands.ResyncLimit)
async def keep_throttle(call: Call, command: Command) -> JsonObject:
    worker = call.worker
    result = await call.forward(command)
    worker.instructions.remember_throttle(result["volume"]["resync_order"])
    return result


@handles(commands.Connect)
@handles(commands.Disconnect)
async def keep_disconnect(
    call: Call, command: commands.Connect | commands.Disconnect
) -> JsonObject:
    worker = call.worker
    if command.peer is not None and third_of(worker.last_volume()) is not None:
        # The command would also affect the link to the node that it does not name.
        whole = f"replctl {command.verb} {call.name}"
        raise UsageError(
            f"Cannot {command.verb} only the link to {command.peer}.",
            f"{call.name} has three replicas, and a node {command.verb}s both its links together",
            Step(f"for both links of {command.peer}", whole, node=command.peer),
        )
    if isinstance(command, commands.Connect):
        call.volumes.dropouts.forget(call.name)
    result = await call.forward(command)
    worker.instructions.remember_disconnect(result["volume"]["cut_by"])
    return result


@handles(commands.MetadataDump)
async def dump_metadata(call: Call, command: commands.MetadataDump) -> JsonObject:
    if call.worker.why_stopped is None:
        return await call.forward(command)
    state_dir, name = call.config.node.state_dir, call.name

    def read() -> JsonObject:
        from repl.disk.replica.metadata.dump import dump_json, dump_text

        return {"text": dump_text(state_dir, name), "metadata": dump_json(state_dir, name)}

    return await file_work.run(read)
