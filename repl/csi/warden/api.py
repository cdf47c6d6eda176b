"""Calls to Kubernetes' API server through its official client, with objects as plain JSON."""

from __future__ import annotations

import datetime
import hashlib
import json
import logging
import time
from http import HTTPStatus
from typing import Any, Final

from kubernetes.client.api_client import ApiClient
from kubernetes.client.configuration import Configuration
from kubernetes.client.exceptions import ApiException
from kubernetes.config.config_exception import ConfigException
from kubernetes.config.incluster_config import load_incluster_config
from urllib3.exceptions import HTTPError

from repl.csi.cluster import NODE_KEY
from repl.messages.errors import UsageError

TIMEOUT_S: Final = 10.0
#: An event that is still true is repeated this often, because Kubernetes forgets events.
REPEAT_S: Final = 600
ATTACHMENTS: Final = "/apis/storage.k8s.io/v1/volumeattachments"

Object = dict[str, Any]

_log = logging.getLogger("repl.warden")


class ApiFailed(Exception):
    """A call has failed, or its outcome is unknown."""


class Overtaken(ApiFailed):
    """The object has changed or gone since it was read, or it exists already."""


class Api:
    """One API server. Each method but `post_event` raises ApiFailed."""

    def __init__(self, settings: Configuration) -> None:
        settings.retries = 1
        self._client = ApiClient(settings)
        self._told: tuple[int, set[str]] = 0, set()

    @classmethod
    def of_own_pod(cls) -> Api:
        """Use the pod's service account. Raises UsageError."""
        settings = Configuration()
        try:
            load_incluster_config(settings)
        except ConfigException as error:
            advice = "run it in its pod:  kubectl apply -k deploy/kubernetes"
            raise UsageError("The warden finds no API server.", str(error), advice) from None
        return cls(settings)

    def call(self, method: str, path: str, body: Object | None = None, **query: str) -> Object:
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        request = self._client.param_serialize(
            method,
            path,
            query_params=list(query.items()),
            header_params={"Accept": "application/json", "Content-Type": kind},
            body=body,
            auth_settings=["BearerToken"],
        )
        try:
            response = self._client.call_api(*request, _request_timeout=TIMEOUT_S)
            found: Object = json.loads(response.read())
        except (ApiException, HTTPError, OSError, ValueError) as error:
            raise ApiFailed(f"{method} {path}: {error}") from None
        if response.status >= HTTPStatus.MULTIPLE_CHOICES:
            is_late = response.status == HTTPStatus.CONFLICT
            is_late |= response.status == HTTPStatus.NOT_FOUND and method == "DELETE"
            raise (Overtaken if is_late else ApiFailed)(f"{method} {path}: {found.get('message')}")
        return found

    def items(self, path: str, **query: str) -> list[Object]:
        return list(self.call("GET", path, None, **query)["items"])

    def kube_nodes(self) -> list[Object]:
        """Return the nodes on which the driver has found a `repld`."""
        return self.items("/api/v1/nodes", labelSelector=NODE_KEY)

    def delete(self, collection: str, seen: Object, **options: int) -> None:
        """Delete this very object, if it is still there, and never a successor with its name."""
        body = {"preconditions": {"uid": seen["metadata"]["uid"]}, **options}
        try:
            self.call("DELETE", f"{collection}/{seen['metadata']['name']}", body)
        except Overtaken:
            return

    def post_event(self, kind: str, seen: Object, reason: str, text: str) -> None:
        """Put an event on a pod or a node. It has the same name from each warden."""
        about = {key: seen["metadata"].get(key, "") for key in ("namespace", "name", "uid")}
        if (period := int(time.time() // REPEAT_S)) != self._told[0]:
            self._told = period, set()
        name = hashlib.sha256(repr((about, reason, text, period)).encode()).hexdigest()[:32]
        if name in self._told[1]:
            return
        _log.info("%s %s/%s: %s: %r", kind, about["namespace"], about["name"], reason, text)
        now = datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds")
        event = {
            "metadata": {"name": f"repl-warden.{name}"},
            "involvedObject": about | {"apiVersion": "v1", "kind": kind},
            "type": "Warning",
            "reason": reason,
            "message": text[:1000],
            "source": {"component": "repl-warden"},
            "firstTimestamp": now,
            "lastTimestamp": now,
        }
        try:
            self.call("POST", f"/api/v1/namespaces/{about['namespace'] or 'default'}/events", event)
        except Overtaken:
            pass
        except ApiFailed as error:
            _log.warning("That event is not stored: %r", str(error))
            return
        self._told[1].add(name)
