"""Print the library interface of the `nbdserver` that is on the path, as JSON.

The result maps "module.name" and "module.Class.member" to the parameters of a function, or to null
for anything else. Run against the released tree, it lists what must keep working.
"""

import ast
import importlib
import inspect
import json
from pathlib import Path

#: The modules that a program with its own backend imports, then those that define the types in
#: their signatures.
MODULES = (
    *("server", "connection", "export", "requests", "terms", "limits", "protocol", "handshake"),
    *("transmission", "file_backend"),
    *("admission", "tls", "buffers", "counters", "errors"),
)


def parameters(value):
    """Return [name, kind, whether it is required] for each parameter of a Python function."""
    if not inspect.isfunction(value):
        return None
    found = inspect.signature(value).parameters.values()
    return [[each.name, each.kind.name, each.default is each.empty] for each in found]


def assigned_names(module):
    statements = ast.parse(Path(module.__file__).read_text()).body
    return {each.target.id for each in statements if isinstance(each, ast.AnnAssign)} | {
        each.targets[0].id for each in statements if isinstance(each, ast.Assign)
    }


def interface():
    public = {f"nbdserver.{name}" for name in MODULES}
    found = {}
    for short_name in MODULES:
        module = importlib.import_module(f"nbdserver.{short_name}")
        constants = assigned_names(module)
        for name, value in vars(module).items():
            is_public = name in constants or getattr(value, "__module__", "") in public
            if name.startswith("_") or not is_public:
                continue
            found[f"{short_name}.{name}"] = parameters(value)
            if inspect.isclass(value):
                for member in dir(value):
                    if member == "__init__" or not member.startswith("_"):
                        path = f"{short_name}.{name}.{member}"
                        found[path] = parameters(getattr(value, member, None))
    return found


if __name__ == "__main__":
    print(json.dumps(interface()))
