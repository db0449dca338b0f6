"""Checks ``zpala dashboard`` in a browser while four nodes train. One node is stopped and one is killed.

    pip install playwright && playwright install chromium && npm install axe-core
    python -m tests.soak.dashboard --axe node_modules/axe-core/axe.min.js --out pictures

``--browser /usr/bin/chromium`` uses an installed browser. The page must show both faults within 6 s, load nothing from
other hosts, and fit its width. axe-core must find no serious problem at two widths, in light and dark mode. The script
prints the size of the page and saves screenshots. The exit status is 1 if a check failed.
"""

import argparse
import json
import signal
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from playwright.sync_api import Page, sync_playwright

from tests.end_to_end.processes import Processes

LIMIT_S = 6.0
WIDTHS = (390, 1280)
EXAMPLE = Path(__file__).resolve().parents[2] / "examples/cartpole.toml"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--axe", type=Path, required=True, help="path to axe.min.js")
    parser.add_argument("--browser", help="path to Chromium; by default playwright's own")
    parser.add_argument("--out", type=Path, default=Path("pictures"))
    options = parser.parse_args()
    options.out.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as folder:
        processes = Processes(Path(folder))
        try:
            findings = check(processes, options)
        finally:
            processes.close()
    print(json.dumps(findings, indent=2))
    return int(bool(findings["problems"]))


def check(processes: Processes, options: argparse.Namespace) -> dict[str, Any]:
    """Runs all checks in one browser. ``problems`` in the result lists the failures."""
    hosts = processes.hosts(4)
    nodes = [processes("node", "--peers", hosts, EXAMPLE, "--run-dir", "run", "--name", f"n{i}") for i in range(4)]
    for node in nodes:
        node.wait_for("averaged with 3/3 peers")
    address = processes("dashboard", "run", "--port", 0).wait_for(r"http://\S+").group(0)
    problems: list[str] = []
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=options.browser) as browser:
        page = browser.new_page(viewport={"width": WIDTHS[1], "height": 900})
        bodies: dict[str, int] = {}
        page.on("requestfinished", lambda request: bodies.update({request.url: request.sizes()["responseBodySize"]}))
        page.on(
            "console", lambda message: problems.append(f"console: {message.text}") if message.type == "error" else None
        )
        page.goto(address)
        page.locator("#charts canvas").nth(2).wait_for()
        strange = [url for url in bodies if not url.startswith((address, "data:"))]
        problems += [f"loaded from elsewhere: {url}" for url in strange]
        weight = {"requests": len(bodies), "bytes": sum(bodies.values())}
        problems += looks(page, options, "running")
        nodes[1].send(signal.SIGSTOP)
        nodes[2].send(signal.SIGKILL)
        began = time.monotonic()
        for text in ("n1 unreachable", "n2 failed"):
            page.get_by_text(text).wait_for(timeout=30_000)
        shown_s = time.monotonic() - began
        if shown_s > LIMIT_S:
            problems.append(f"the faults were shown after {shown_s:.1f} s")
        problems += looks(page, options, "faults")
    return {**weight, "faults_shown_s": round(shown_s, 1), "problems": problems}


def looks(page: Page, options: argparse.Namespace, name: str) -> list[str]:
    """Takes screenshots and runs axe-core at both widths and in both colour schemes. Returns the problems."""
    problems = []
    for width in WIDTHS:
        for scheme in ("light", "dark"):
            page.set_viewport_size({"width": width, "height": 900})
            page.emulate_media(color_scheme=scheme)
            page.wait_for_timeout(500)
            page.screenshot(path=options.out / f"{name}-{width}-{scheme}.png", full_page=True)
            page.evaluate(options.axe.read_text(encoding="utf-8"))
            for violation in page.evaluate("axe.run()")["violations"]:
                if violation["impact"] in ("serious", "critical"):
                    places = [node["html"] for node in violation["nodes"]]
                    problems.append(f"{name} {width} {scheme}: {violation['id']}: {places}")
            if page.evaluate("document.documentElement.scrollWidth > innerWidth"):
                problems.append(f"{name} {width} {scheme}: wider than the page")
    return problems


if __name__ == "__main__":
    sys.exit(main())
