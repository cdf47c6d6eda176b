"""Parsers for the output of Pacemaker's tools. They do no I/O.

Output that lacks an expected part raises `PacemakerError`. It never reads as a stopped peer.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final
from xml.etree import ElementTree

_ATTRIBUTE: Final = re.compile(r'^name="[^"]*" host="([^"]*)" value="(.*)"$', re.MULTILINE)
#: The action "on" is unfencing.
_FENCING_ACTIONS: Final = ("off", "reboot")
_FIRST_OPTIONS: Final = "cib-bootstrap-options"
#: Since Pacemaker 2.1.7, a node's `in_ccm` and `crmd` hold a time, or 0 while it is away.
_AWAY: Final = ("false", "offline", "0")

#: The attributes of one entry of the fence history, which has no id.
Fencing = tuple[str, ...]


class PacemakerError(Exception):
    """A tool failed, or its output cannot be used. The text is a clause without a full stop."""


@dataclass(frozen=True, slots=True)
class FenceHistory:
    """The fence history of one node."""

    successes: tuple[Fencing, ...]
    is_pending: bool


@dataclass(frozen=True, slots=True)
class Operation:
    """The last operation on a resource, apart from recurring monitors."""

    name: str
    #: Differs between any two operations.
    key: str
    is_pending: bool
    is_success: bool


@dataclass(frozen=True, slots=True)
class NodeState:
    """What the CIB says about one node. A node that is only lost is neither online nor down."""

    is_online: bool
    #: It was fenced, or has left the cluster in order.
    is_down: bool
    #: By the resource's name.
    operations: Mapping[str, Operation]


@dataclass(frozen=True, slots=True)
class Summary:
    """The cluster as `crm_mon` shows it."""

    nodes: frozenset[str]
    is_fencing_enabled: bool
    has_fence_device: bool
    #: This node's partition has quorum, or the cluster is configured to do without.
    may_act: bool
    #: Each resource that Pacemaker manages, with a node on which it is active.
    managed: frozenset[tuple[str, str]]
    #: This release's name for the option that switches fencing on. Pacemaker 3.0.2 has renamed it.
    fencing_option: str = "stonith-enabled"


def parse_history(text: str, node: str) -> FenceHistory:
    """Read `stonith_admin --history NODE --verbose --output-as=xml`."""
    events = [
        event
        for event in _parse_result(text).iter("fence_event")
        if event.get("target") == node and event.get("action") in _FENCING_ACTIONS
    ]
    keys = ("action", "origin", "client", "delegate", "completed")
    return FenceHistory(
        tuple(
            tuple(event.get(key, "") for key in keys)
            for event in events
            if event.get("status") == "success"
        ),
        any(event.get("status") == "pending" for event in events),
    )


def parse_devices(text: str) -> list[str]:
    """Read `stonith_admin --list-registered --output-as=xml`."""
    return [item.text or "" for item in _parse_result(text).iter("item")]


def parse_attribute(text: str) -> dict[str, str]:
    """Read `attrd_updater --query`. Return the values by node, without those that were deleted."""
    return {node: value for node, value in _ATTRIBUTE.findall(text) if value not in ("", "(null)")}


def parse_node_state(text: str) -> NodeState:
    """Read one `node_state` element of the CIB."""
    state = _parse_xml(text, "node_state")
    operations = {
        resource.get("id", "").partition(":")[0]: Operation(
            name=operation.get("operation", ""),
            key=operation.get("transition-key", ""),
            is_pending=operation.get("op-status") == "-1",
            is_success=operation.get("op-status") == operation.get("rc-code") == "0",
        )
        for resource in state.iter("lrm_resource")
        for operation in resource.iter("lrm_rsc_op")
        if operation.get("id", "").endswith("_last_0")
    }
    return NodeState(
        is_online=all(state.get(key, "0") not in _AWAY for key in ("in_ccm", "crmd")),
        is_down=state.get("crmd") in _AWAY and state.get("expected") == "down",
        operations=operations,
    )


def parse_summary(text: str) -> Summary:
    """Read `crm_mon --inactive --output-as=xml`."""
    result = _parse_result(text)
    options, leader = result.find("summary/cluster_options"), result.find("summary/current_dc")
    if options is None or leader is None:
        raise PacemakerError("the output has no summary")
    resources = result.findall("resources//resource")
    fencing_option = "fencing-enabled" if "fencing-enabled" in options.attrib else "stonith-enabled"
    return Summary(
        fencing_option=fencing_option,
        nodes=frozenset(node.get("name", "") for node in result.iterfind("nodes/node")),
        is_fencing_enabled=options.get(fencing_option) != "false",
        has_fence_device=any(
            each.get("resource_agent", "").startswith("stonith:") and each.get("disabled") != "true"
            for each in resources
            if each.get("target_role", "").lower() != "stopped"
        ),
        may_act=leader.get("with_quorum") == "true" or options.get("no-quorum-policy") == "ignore",
        managed=frozenset(
            (each.get("id", "").partition(":")[0], node.get("name", ""))
            for each in resources
            if each.get("managed") == "true"
            for node in each.iterfind("node")
        ),
    )


def parse_stays_off(text: str) -> bool:
    """Read the CIB's `crm_config`. Return whether a fenced node is to stay switched off."""
    # The first value counts, and Pacemaker reads this set before all others.
    sets = sorted(_parse_xml(text, "crm_config"), key=lambda s: s.get("id") != _FIRST_OPTIONS)
    for name in ("fencing-action", "stonith-action"):
        for pair in (pair for each in sets for pair in each.iterfind(f"nvpair[@name='{name}']")):
            return pair.get("value", "").lower() in ("off", "poweroff")
    return False


def describe_failure(stdout: str, stderr: str) -> str:
    """Return the reason that a failed tool gave, or "". With XML output, it is on stdout."""
    try:
        lines = [error.text or "" for error in ElementTree.fromstring(stdout).iter("error")]
    except ElementTree.ParseError:
        lines = []
    return next((line.strip() for line in lines + stderr.splitlines() if line.strip()), "")


def _parse_result(text: str) -> ElementTree.Element:
    result = _parse_xml(text, "pacemaker-result")
    if result.find("status[@code='0']") is None:
        raise PacemakerError(describe_failure(text, "") or "the output reports no success")
    return result


def _parse_xml(text: str, tag: str) -> ElementTree.Element:
    try:
        root = ElementTree.fromstring(text)
    except ElementTree.ParseError as error:
        raise PacemakerError(f"the output is not XML: {error}") from None
    if root.tag != tag:
        raise PacemakerError(f"the output is not one <{tag}>")
    return root
