"""The addresses of the nodes, and the network paths between them."""

from repl.messages.wording import Code

CODES = {
    "ADDRESS_TAKEN": Code(
        error="A node is configured with the address of another node.",
        remedy="Correct `[node] listen`, `[node] addresses` or `[cluster] address`, and reload. If "
        "the other node is gone for good, remove it with `replctl node remove`.",
    ),
    "PATH_DOWN": Code(
        event=("warning", "A node does not answer at one of its addresses, but does at another."),
        remedy="Check the cables, the switch, the firewall and the MTU of that network. The "
        "volumes use another path meanwhile, and return by themselves.",
    ),
    "PATH_UP": Code(event=("info", "A network path has worked long enough to be used again.")),
}
