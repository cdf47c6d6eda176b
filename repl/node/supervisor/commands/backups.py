"""What `replctl backup` asks of the daemon."""

from __future__ import annotations

from dataclasses import asdict

from repl.api.commands import JsonObject, StoreList
from repl.node.supervisor.commands.call import Call, handles


@handles(StoreList)
async def list_stores(call: Call, _command: StoreList) -> JsonObject:
    return {"stores": [asdict(each) for each in call.config.stores.values()]}
