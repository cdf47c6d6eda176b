"""The state of a volume's services in words: for the peer, and for the status."""

from __future__ import annotations

import hashlib
import json
import shlex
import time
from collections.abc import Mapping
from pathlib import PurePath
from typing import Any, Final, TypedDict, cast

from repl.api.blockers import mount_in_the_way, mount_stays
from repl.api.placeholders import error_status
from repl.api.problems import problem_status
from repl.api.schema import ProblemStatus, ServicesStatus, ServiceStatus
from repl.attach.registry import Folder
from repl.core.model.fitness import Ailment
from repl.messages.errors import ReplError
from repl.messages.sanitize import escaped_strings
from repl.messages.steps import Advice, Step, Steps
from repl.node.ipc import Message
from repl.node.supervisor.attachment_status import attachment_of
from repl.node.supervisor.remote.peer_calls import shortened
from repl.node.supervisor.services.group import WAITING
from repl.node.supervisor.services.kinds.service import Service
from repl.node.supervisor.services.runner import BLAMELESS_CODES, Runner
from repl.node.supervisor.services.site import Site
from repl.node.supervisor.services.states import Duty, State, StopReason

#: The state of a node whose volume has no `start` list.
NONE: Final = "none"
#: A report must fit into one notice.
BLOCKERS_MAX: Final = 3
TEXT_CHARACTERS_MAX: Final = 500
_CODES: Final = ("SERVICE_FAILED", "SERVICE_UNAVAILABLE", *BLAMELESS_CODES)
_STATES: Final = (NONE, *(state.value for state in State))


class ServicesReport(TypedDict):
    """What one node tells the other about its services."""

    state: str
    #: Each has `code`, `why` and `next`.
    blockers: list[Message]
    #: The `digest` of the `start` list and its `names`, which may be cut. None if not known.
    start: Message | None
    #: Without a `start` list: where the volume is mounted all the same. Else empty.
    mounted: str
    #: `Runner.unreached_node`. It is no blocker of the services, because a switch would work.
    unreached: str


def report_of(runner: Runner, site: Site) -> ServicesReport:
    """Return this node's report."""
    blockers = _own_blockers(runner, site)[:BLOCKERS_MAX]
    return {
        "state": runner.state.value if runner.services else NONE,
        "blockers": [shortened(each, TEXT_CHARACTERS_MAX) for each in blockers],
        "start": shortened(_start_list(runner), TEXT_CHARACTERS_MAX),
        "mounted": _hand_mount(runner, site)[:TEXT_CHARACTERS_MAX],
        "unreached": runner.unreached_node,
    }


def ailments_of(runner: Runner, site: Site) -> list[Ailment]:
    """Return why this node is unfit to run the services.

    A primary is unfit only once it has tried. A blank volume is blank on the peer too, and a stop
    of the daemon is no sickness.
    """
    if StopReason.CLOSING in runner.holds or (runner.duty is Duty.RUN and not runner.is_down):
        return []
    found = [each for each in _own_blockers(runner, site) if each["code"] not in BLAMELESS_CODES]
    return [
        Ailment(each["code"], each["why"], Advice.from_json(each)) for each in found[:BLOCKERS_MAX]
    ]


def read_report(fields: Message) -> ServicesReport:
    """Return the peer's report, without the parts that are not understood."""
    state, listed = fields.get("state"), fields.get("blockers")
    blockers = []
    for each in listed[:BLOCKERS_MAX] if isinstance(listed, list) else ():
        match each:
            case {"code": str(code), "why": str(why), "next": str()} if code in _CODES:
                blockers.append(dict(problem_status(code, why, Advice.from_json(each))))
    start = None
    match fields.get("start"):
        case {"digest": str(digest), "names": str(names)}:
            start = {"digest": digest, "names": names}
    state = str(state) if state in _STATES else State.UNKNOWN.value
    mounted = found if isinstance(found := fields.get("mounted"), str) else ""
    unreached = found if isinstance(found := fields.get("unreached"), str) else ""
    return {
        "state": state,
        "blockers": blockers,
        "start": start,
        "mounted": mounted,
        "unreached": unreached,
    }


def broken_links(
    runner: Runner, site: Site, peer: str, theirs: ServicesReport | None
) -> list[ProblemStatus]:
    """Return a blocker for either node that could not follow the failover of a mounted volume."""
    unreached = {site.node: runner.unreached_node, peer: theirs["unreached"] if theirs else ""}
    found = [
        problem_status(
            "GROUP_NOT_READY",
            f"{node} cannot reach {other}, which may take over a volume that the services mount",
            f"check the network between {node} and {other}",
            node,
        )
        for node, other in unreached.items()
        if other
    ]
    return cast(list[ProblemStatus], escaped_strings(found))


def hand_mounts(
    runner: Runner, site: Site, peer: str, theirs: ServicesReport | None, leader: str = ""
) -> list[ProblemStatus]:
    """Return the blockers for the mounts on either node that a failover would leave behind.

    leader: the volume whose services mount this one, if any.
    """
    places = {site.node: _hand_mount(runner, site), peer: theirs["mounted"] if theirs else ""}
    found = [
        mount_in_the_way(site.volume, node, point, leader)
        if leader
        else mount_stays(site.volume, node, point, site.is_in_catalogue)
        for node, point in places.items()
        if point and not _is_for_mkfs(site, point)  # a peer of release 0.4 reports that one too
    ]
    return cast(list[ProblemStatus], escaped_strings(found))


def _hand_mount(runner: Runner, site: Site) -> str:
    attachment = None if runner.services else attachment_of(site.run, site.volume)
    points = attachment["mount_points"] if attachment else []
    return next((each for each in points if not _is_for_mkfs(site, each)), "")


def _is_for_mkfs(site: Site, point: str) -> bool:
    """Return whether this is where a daemon mounts a new volume for a moment, on either node."""
    return PurePath(point).name == Folder(site.run, site.volume).mkfs_point.name


def status_of(
    runner: Runner, site: Site, peer: str, theirs: ServicesReport | None
) -> ServicesStatus | None:
    """Return `services` of the volume's status; None if neither node has any."""
    peer_state = None if theirs is None else theirs["state"]
    # The last service may have left the list, and still be stopping.
    has_state = bool(runner.services) or runner.state is State.STOPPING
    is_stuck = runner.has_started and runner.error is not None
    if not (has_state or is_stuck) and peer_state in (None, NONE):
        return None
    blockers: list[Mapping[str, Any]] = [
        {"node": site.node, **each} for each in _own_blockers(runner, site)
    ]
    blockers += [{"node": peer, **each} for each in (theirs["blockers"] if theirs else ())]
    start = theirs["start"] if theirs else None
    # The catalogue has one list for both, so a node lags or has refused it.
    of_catalogue = f"replctl list {site.volume}" if site.is_in_catalogue else ""
    lacks_list = peer_state == NONE if runner.services else peer_state not in (None, NONE)
    if lacks_list:
        lacking = peer if runner.services else site.node
        blockers.append(
            problem_status(
                "SERVICES_MISSING",
                f"{lacking} has no `start` list for {site.volume}, and would run no service",
                of_catalogue
                or Step(
                    f"add it to [volumes.{site.volume}], then",
                    "replctl config reload",
                    node=lacking,
                ),
                lacking,
            )
        )
    elif start and start["digest"] != _start_list(runner)["digest"]:
        blockers.append(
            problem_status(
                "SERVICES_DIFFER",
                f"{peer} has another `start` list than {site.node}: {start['names']}",
                of_catalogue
                or f"make `start` in [volumes.{site.volume}] the same on both nodes, "
                "and reload where it has changed",
                peer,
            )
        )
    status: ServicesStatus = {
        "state": runner.state.value if has_state else NONE,
        "peer_state": peer_state,
        "error": None if runner.error is None else error_status(runner.error),
        "entries": [_entry_of(runner, service) for service in runner.services],
        "blockers": cast(list[ProblemStatus], blockers),
    }
    return cast(ServicesStatus, escaped_strings(status))


def _entry_of(runner: Runner, service: Service) -> ServiceStatus:
    entry: ServiceStatus = {
        "service": service.name,
        "state": _shown_state(runner, service).value,
        "start_timeout_s": service.settings.start_timeout_s,
        "stop_timeout_s": service.settings.stop_timeout_s,
    }
    if service.settings.volume:
        entry["volume"] = service.settings.volume
    return entry


def _shown_state(runner: Runner, service: Service) -> State:
    state = runner.state_of(service)
    return State.STOPPED if state is State.RUNNING and service.has_lapsed else state


def _start_list(runner: Runner) -> Message:
    """Return the `start` list for a report. Its digest leaves out what may differ between nodes.

    That is the time limits, an address's interface, the mount point, and directories in a command.
    """
    meanings, names = [], []
    for each in (service.settings for service in runner.services):
        words = {"mount": (), "ip": each.words[:1]}.get(each.kind, each.words)
        words = (each.volume,) if each.volume else words
        meanings.append([each.kind, each.options, *map(_without_directories, words)])
        names.append(f"{each.name} ({each.options})" if each.options else each.name)
    digest = hashlib.sha256(json.dumps(meanings).encode()).hexdigest()
    return {"digest": digest, "names": ", ".join(names)}


def _without_directories(word: str) -> str:
    return word.rstrip("/").rpartition("/")[2] if word.startswith("/") else word


def _own_blockers(runner: Runner, site: Site) -> list[ProblemStatus]:
    """Return the last failure and the obstacles, each with the command that helps."""
    found, error = [], runner.error
    if error is not None and error.code == "UNFORMATTED":
        command = f"replctl mount {site.volume} {shlex.quote(site.directory)} --mkfs ext4"
        is_blank = any("--mkfs" in each.command for each in error.advice)
        step = command if is_blank else 'use "command:PROGRAM" for it in place of "mount:DIR"'
        found.append(_blocker("UNFORMATTED", error, Advice(step).on(site.node)))
    elif error is not None and error.code == WAITING:
        found.append(_blocker(WAITING, error, error.advice))
    elif error is not None:
        cure = error.advice.on(site.node) or "remove the cause"
        retry = Advice(
            cure, Step("it is tried again later, or now", f"replctl services start {site.volume}")
        )
        when = time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(runner.error_time_s))
        why = f"{error.what.rstrip('.')} at {when}; the cause then was: {error.why}"
        found.append(problem_status("SERVICE_FAILED", why, retry))
    if StopReason.CLOSING in runner.holds and runner.services:
        why = f"{site.node} starts no service, because its daemon is about to stop"
        step = f"if it keeps running:  replctl services start {site.volume}"
        found.append(problem_status("SERVICE_UNAVAILABLE", why, step))
    return found + [
        _blocker(WAITING, each, each.advice)
        if each.code == WAITING
        else _blocker("SERVICE_UNAVAILABLE", each, each.advice.on(site.node))
        for each in runner.obstacles
        if error is None or each.why != error.why
    ]


def _blocker(code: str, error: ReplError, next_step: Steps) -> ProblemStatus:
    return problem_status(code, f"{error.what.rstrip('.')}: {error.why}", next_step)
