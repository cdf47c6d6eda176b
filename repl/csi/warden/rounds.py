"""The warden's loop. Each round reads both clusters anew, so a failed one needs no repair."""

from __future__ import annotations

import logging
import time
from typing import Final, NoReturn

from repl.api.client import Client
from repl.api.cluster_commands import ClusterList
from repl.csi.warden import guarding
from repl.csi.warden.api import Api, ApiFailed, Overtaken
from repl.csi.warden.moving import Moving
from repl.messages.errors import ReplError

PAUSE_S: Final = 2.0

_log = logging.getLogger("repl.warden")


def run(socket_path: str) -> NoReturn:
    """Run for ever. Raises UsageError outside a pod."""
    api, client = Api.of_own_pod(), Client(socket_path)
    moving, said = Moving(api, client), None
    while True:
        try:
            trouble = run_round(api, client, moving)
        except ReplError as error:
            trouble = error.lines()
        except ApiFailed as error:
            trouble = str(error)
        if trouble != said and trouble:
            _log.warning("The warden waits: %r", trouble)
        elif trouble != said:
            _log.info("The warden sees both clusters.")
        said = trouble
        time.sleep(PAUSE_S)


def run_round(api: Api, client: Client, moving: Moving) -> str:
    """Return what has hindered the round, or "". Pods also move if the guards fail."""
    trouble, budget = "", None
    try:
        budget = api.call("GET", guarding.BUDGET)
    except ApiFailed as error:
        trouble = str(error)
    kube_nodes = api.kube_nodes()
    listing = client.run(ClusterList())
    if listing["stale"]:
        return f"the catalogue cannot be read: {listing['stale']}"
    try:
        if budget is not None:
            guarding.run_round(api, budget, listing, kube_nodes)
    except Overtaken:
        pass
    except ApiFailed as error:
        trouble = str(error)
    moving.run_round(listing, kube_nodes)
    return trouble
