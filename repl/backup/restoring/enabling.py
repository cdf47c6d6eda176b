"""The rules that decide which services of a restored volume may be enabled."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from repl.backup.history import carried
from repl.config.redaction import without_secrets
from repl.config.services import exclusive_resource, parse_service

#: The entries of a `start` list, as the settings have them.
Services = Sequence[Any]


@dataclass(frozen=True, slots=True)
class Obstacle:
    """Why a service stays off. Without a rival, the backup lacks the service's secret."""

    service: Any
    #: Another volume that claims the same mount point, address or unit.
    rival: str = ""


def services_in(settings: Mapping[str, Any]) -> list[Any]:
    found = settings.get("start", [])
    return found if isinstance(found, list) else [found]


def name_of(service: Any) -> str:
    return str(service.get("service") if isinstance(service, dict) else service)


def lacking(wanted: Services, present: Services) -> list[Any]:
    """Return the services of a backup that are still to be added to a volume.

    A list that the operator has changed in any other way than by filling in secrets is left alone.
    """
    comparable = without_secrets({"start": list(present)})["start"]
    if list(map(name_of, comparable)) != list(map(name_of, wanted[: len(present)])):
        return []
    return list(wanted[len(present) :])


def is_same_resource(one: Any, other: Any) -> bool:
    """Return whether only one volume can have these two services."""
    try:
        first = exclusive_resource(parse_service(one))
        second = exclusive_resource(parse_service(other))
    except ValueError:  # the cluster will refuse that service, and say why
        return False
    return first is not None and first == second


def usable(
    volume: str, services: Services, claims: Mapping[str, Services]
) -> tuple[list[Any], Obstacle | None]:
    """Return the leading services that may be enabled, and what stops the next one.

    A service may need each one before it, so none is enabled behind an obstacle.
    claims: by volume, the services that it has, or would get from its backup.
    """
    for position, service in enumerate(services):
        for rival, claimed in sorted(claims.items()):
            if rival != volume and any(is_same_resource(service, each) for each in claimed):
                return list(services[:position]), Obstacle(service, rival)
        if carried.lacks_secret(service):
            return list(services[:position]), Obstacle(service)
    return list(services), None
