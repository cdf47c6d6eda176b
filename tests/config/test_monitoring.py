"""The keys of the web page and of the hook."""

import pytest

from repl.config.settings import load_config
from repl.messages.errors import ConfigInvalid
from tests.support.certificates import make_certificates

FAR = 'web = "0.0.0.0:9791"\n'
NEAR = 'web = "127.0.0.1:9791"\n'
TLS = 'web_certificate = "alpha.crt"\nweb_key = "alpha.key"\n'
TOKEN = 'web_token_file = "token"\n'
HOOK = '[hook]\ncommand = ["/bin/true"]\n'


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = make_certificates(tmp_path_factory.mktemp("web") / "tls", "alpha", "beta")
    (folder / "token").write_text("0123456789abcdef\n")
    (folder / "short").write_text("secret\n")
    return folder


@pytest.mark.parametrize(
    ("lines", "wrong_key"),
    [
        (NEAR, None),
        (FAR + TLS + TOKEN, None),
        (FAR + "web_public = true", None),
        (FAR, "node.web"),
        (FAR + "insecure = true", "node.web"),
        (FAR + TLS, "node.web"),
        (FAR + TOKEN, "node.web"),
        (TOKEN, "node.web_token_file"),
        (NEAR + 'web_token_file = "short"', "node.web_token_file"),
        (NEAR + 'web_token_file = "missing"', "node.web_token_file"),
        (NEAR + 'web_certificate = "alpha.crt"', "node.web_key"),
        (NEAR + TLS.replace("alpha.key", "beta.key"), "node.web_certificate"),
        (NEAR + 'metrics = "127.0.0.1:9791"', "node.web"),
        (HOOK + 'events = ["ROLE_PRIMARY"]', None),
        (HOOK + 'events = ["ROLE_PRIMAY"]', "hook.events"),
        ('[hook]\ncommand = "/bin/true"', None),
        ('[hook]\ncommand = "/bin/echo $REPL_TEXT"', "hook.command"),
        ('[hook]\ncommand = ["notify"]', "hook.command"),
        ("[hook]\ncommand = []", "hook.command"),
        ("[hook]", "hook.command"),
    ],
)
def test_configuration_is_accepted_or_names_the_one_wrong_key(folder, lines, wrong_key):
    path = folder / "repld.toml"
    path.write_text(f'[nbd]\nsocket = "/run/nbd.sock"\n[node]\nname = "alpha"\n{lines}\n')
    try:
        load_config(path)
        problems = []
    except ConfigInvalid as refusal:
        problems = refusal.why.splitlines()
    assert [f" {wrong_key}:" in problem for problem in problems] == [True] * bool(wrong_key)
    assert "secret" not in "".join(problems)
