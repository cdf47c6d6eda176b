"""`replctl`, the operator's command.

It talks to the daemon over the control socket and never imports the daemon's packages. At startup
it imports only click and the standard library. Data goes to stdout; messages and progress go to
stderr. Every failure is a `ReplError`.
"""
