"""Run Pacemaker's tools as child processes, each with a timeout and without blocking the loop.

Every function raises `PacemakerError`. Cancelling a call kills its process.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import threading
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Final

from repl.node.supervisor.pacemaker import output
from repl.node.supervisor.pacemaker.output import FenceHistory, NodeState, PacemakerError, Summary
from repl.system.background import in_thread

#: Three calls in a row end before the core gives up on its request.
QUERY_TIMEOUT_S: Final = 3.0
#: `crm_mon` runs the scheduler's first stage, which is slow in a large cluster.
SUMMARY_TIMEOUT_S: Final = 20.0
#: The fencer adds up the timeouts of all devices that it may try. This only ends a hung tool.
FENCE_TIMEOUT_S: Final = 600.0
#: The exit statuses of `attrd_updater` for an attribute that was never set. Releases differ.
_NO_SUCH_ATTRIBUTE: Final = (78, 105)


async def read_history(node: str) -> FenceHistory:
    """Return the fence history of `node`. Without `--verbose`, the tool shows one entry only."""
    command = ["stonith_admin", f"--history={node}", "--verbose", "--output-as=xml"]
    return output.parse_history(await run(command), node)


async def read_node_state(node: str) -> NodeState:
    """Return what this node's copy of the CIB says about `node`."""
    assert "'" not in node, "the configuration allows no quote in a name"
    command = ["cibadmin", "--query", f"--xpath=/cib/status/node_state[@uname='{node}']"]
    return output.parse_node_state(await run(command))


async def read_summary() -> Summary:
    """Return the cluster's options, nodes and resources."""
    command = ["crm_mon", "--inactive", "--output-as=xml"]
    summary = output.parse_summary(await run(command, SUMMARY_TIMEOUT_S))
    if summary.has_fence_device or not summary.is_fencing_enabled:
        return summary
    # SBD's watchdog is a device without a resource.
    listed = await run(["stonith_admin", "--list-registered", "--output-as=xml"])
    return replace(summary, has_fence_device=bool(output.parse_devices(listed)))


async def read_attribute(name: str) -> dict[str, str]:
    """Return the values of a transient node attribute, by node."""
    command = ["attrd_updater", f"--name={name}", "--query", "--all"]
    return output.parse_attribute(await run(command, harmless=_NO_SUCH_ATTRIBUTE))


async def write_attribute(name: str, value: str, *, is_private: bool = False) -> None:
    """Set a transient attribute of this node, or delete it if `value` is empty.

    A private attribute is not written to the CIB, so its changes abort no transition.
    """
    change = f"--update={value}" if value else "--delete"
    await run(["attrd_updater", f"--name={name}", change, *(["--private"] if is_private else [])])


async def fence(node: str) -> None:
    """Have `node` rebooted or switched off, and return when it is fenced.

    Only Pacemaker's scheduler reads `stonith-action`, so this function has to follow it.
    """
    options = await run(["cibadmin", "--query", "--scope=crm_config"])
    action = "fence" if output.parse_stays_off(options) else "reboot"
    await run(["stonith_admin", f"--{action}={node}", "--tag=repld"], FENCE_TIMEOUT_S)


async def run(
    command: Sequence[str], timeout_s: float = QUERY_TIMEOUT_S, *, harmless: Collection[int] = ()
) -> str:
    """Run a tool and return its stdout. The exit statuses in `harmless` count as a success."""
    child, tool = _Child(command, timeout_s), command[0]
    try:
        status, stdout, stderr = await in_thread(child.run, f"run {tool}")
    except subprocess.TimeoutExpired:
        raise PacemakerError(f"{tool} did not end within {timeout_s:g} s") from None
    except OSError as error:
        raise PacemakerError(f"{tool} cannot be run: {error.strerror}") from None
    finally:
        child.abandon()
    if status and status not in harmless:
        why = output.describe_failure(stdout, stderr) or f"it ended with status {status}"
        raise PacemakerError(f"{tool}: {why.removeprefix(f'{tool}: ')[:300]}")
    return stdout


class _Child:
    """One process. A thread calls `run`, because even a spawn can block on a slow disk."""

    def __init__(self, command: Sequence[str], timeout_s: float) -> None:
        self._command = command
        self._timeout_s = timeout_s
        self._process: subprocess.Popen[str] | None = None
        self._is_abandoned = threading.Event()

    def run(self) -> tuple[int, str, str]:
        """Return the exit status, stdout and stderr. Raises OSError or TimeoutExpired."""
        search_path = f"{os.environ.get('PATH', os.defpath)}:/usr/local/sbin:/usr/sbin:/sbin"
        with subprocess.Popen(
            self._command,
            executable=shutil.which(self._command[0], path=search_path),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            # With `CIB_file` or `CIB_shadow`, the tools would read a file instead of the cluster.
            env={key: value for key, value in os.environ.items() if not key.startswith("CIB_")},
            encoding="utf-8",
            errors="replace",
        ) as process:
            self._process = process
            try:
                if self._is_abandoned.is_set():
                    process.kill()
                stdout, stderr = process.communicate(timeout=self._timeout_s)
            finally:
                process.kill()
            return process.returncode, stdout, stderr

    def abandon(self) -> None:
        """Kill the process, unless it has ended."""
        self._is_abandoned.set()
        if self._process is not None:
            self._process.kill()
