"""Running a tool: its failures become one kind of error, and no process outlives its call."""

import asyncio
from pathlib import Path

import pytest

from repl.node.supervisor.pacemaker import tools
from repl.node.supervisor.pacemaker.output import PacemakerError
from tests.node.supervisor.pacemaker.captures import FOLDER
from tests.support.daemon import wait_for


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        (["no-such-tool"], "No such file"),
        (["sh", "-c", "echo broken >&2; exit 3"], "broken"),
        (["sh", "-c", f"cat {FOLDER}/history-down.xml; exit 102"], "connect to fencer"),
        (["sh", "-c", "exit 3"], "3"),
    ],
    ids=["missing", "stderr", "xml", "silent"],
)
def test_failure_carries_the_tools_reason(command, reason):
    with pytest.raises(PacemakerError, match=reason):
        asyncio.run(tools.run(command, 60))


def test_tool_that_hangs_is_an_error():
    with pytest.raises(PacemakerError):
        asyncio.run(tools.run(["sleep", "600"], 0.05))


def test_cancelled_call_kills_its_tool(tmp_path):
    pid_file = tmp_path / "pid"

    async def cancel_when_running():
        command = ["sh", "-c", f"echo $$ >{pid_file}; exec sleep 600"]
        call = asyncio.create_task(tools.run(command, 600))
        await asyncio.to_thread(wait_for, lambda: pid_file.exists() and pid_file.read_text())
        call.cancel()

    asyncio.run(cancel_when_running())
    wait_for(lambda: not Path("/proc", pid_file.read_text().strip()).exists())


@pytest.mark.parametrize(
    ("options", "flag"),
    [
        ({}, "--reboot=beta"),
        ({"stonith-action": "off"}, "--fence=beta"),
        ({"stonith-action": "poweroff"}, "--fence=beta"),
        ({"fencing-action": "off"}, "--fence=beta"),
        ({"stonith-action": "off", "fencing-action": "reboot"}, "--reboot=beta"),
    ],
)
def test_fencing_follows_the_clusters_action(monkeypatch, options, flag):
    async def run(command, *_timeout_s):
        commands.append(command)
        pairs = "".join(f'<nvpair name="{key}" value="{value}"/>' for key, value in options.items())
        return f"<crm_config><cluster_property_set>{pairs}</cluster_property_set></crm_config>"

    commands = []
    monkeypatch.setattr(tools, "run", run)
    asyncio.run(tools.fence("beta"))
    assert flag in commands[-1]
