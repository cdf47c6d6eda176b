"""The command `backup-list` asks each store by itself."""

import asyncio
from types import SimpleNamespace

from repl.api.commands import BackupList
from repl.config.backups import StoreSettings
from repl.messages.errors import NoSuchThing
from repl.node.supervisor.commands import backups


def test_store_that_fails_or_hangs_does_not_hide_the_others(monkeypatch):
    async def run_job(_control, job):
        if job.url == "/hangs":
            await asyncio.Event().wait()
        if job.url == "/fails":
            raise NoSuchThing("There is no store.", code="NO_SUCH_STORE")
        return {"backups": [job.volume]}

    monkeypatch.setattr(backups.child, "run", run_job)
    monkeypatch.setattr(backups, "LISTING_S", 0.01)
    stores = {
        name: StoreSettings(name, f"/{name}", None, None) for name in ("hangs", "fails", "ok")
    }
    config = SimpleNamespace(stores=stores, node=SimpleNamespace(control="/unused"))
    call = SimpleNamespace(name="db", config=config, require_up=lambda _command: None)

    hangs, fails, ok = asyncio.run(backups.list_backups(call, BackupList()))["stores"]

    assert "replctl backup list hangs" in hangs["error"]["next"]
    assert fails["error"]["code"] == "NO_SUCH_STORE"
    assert ok == {"name": "ok", "backups": ["db"]}
