"""The product's source without the declarations of the codes."""

from tests.support.daemon import ROOT


def users_of_codes() -> str:
    """Return the text in which a code occurs only if the product uses it."""
    paths = (ROOT / "repl").rglob("*.py")
    return "\n".join(path.read_text() for path in paths if path.parent.name != "wording")
