"""Headless Chromium. `deploy/setup/setup.sh release` installs it and its driver."""

import contextlib
import shutil

DESKTOP = {"width": 1280, "height": 900}
PHONE = {"width": 360, "height": 740}
TIMEOUT_MS = 60_000
_FLAGS = (
    "--disable-gpu",
    "--disable-lcd-text",
    "--disable-quic",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
)


@contextlib.contextmanager
def chromium():
    # Imported here, because `make test` collects the slow tests without having the driver.
    from playwright.sync_api import sync_playwright

    program = shutil.which("chromium")
    assert program, "chromium is not on PATH; run deploy/setup/setup.sh release"
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=program, args=_FLAGS)
        with contextlib.closing(browser):
            yield browser


@contextlib.contextmanager
def opened(browser, url, within=None, **options):
    """Yield a page. At the end, it must have had no script error and no request elsewhere.

    Every request's address must begin with `within`, or else with `url`.
    """
    faults = []

    def on_console(message):
        # The browser also reports each failed attempt to reach a daemon that is down.
        if message.type == "error" and not message.text.startswith("Failed to load resource"):
            faults.append(message.text)

    with contextlib.closing(browser.new_context(**{"viewport": DESKTOP, **options})) as context:
        page = context.new_page()
        page.set_default_timeout(TIMEOUT_MS)
        page.on("console", on_console)
        page.on("pageerror", lambda error: faults.append(error))
        site = within or url.partition("#")[0]
        page.on("request", lambda request: request.url.startswith(site) or faults.append(request))
        page.goto(url)
        yield page
    assert not faults


def sees(page, selector, text=None):
    """Wait until an element that matches, and that contains `text`, is visible."""
    page.locator(selector, has_text=text).first.wait_for()
