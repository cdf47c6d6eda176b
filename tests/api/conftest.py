"""The client is tested against the same fake daemon as the command line."""

from tests.cli.conftest import daemon, replctl

__all__ = ["daemon", "replctl"]
