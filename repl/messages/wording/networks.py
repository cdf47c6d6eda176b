"""The addresses of the nodes, and the network paths between them."""

from repl.messages.wording import Code

CODES = {
    "ADDRESS_TAKEN": Code(
        error="A node is configured with the address of another node.",
        remedy="Correct `[node] listen`, `[node] addresses` or `[cluster] address`, and reload. If "
        "the other node is gone for good, remove it with `replctl node remove`.",
    ),
}
