"""The manual's site in Chromium, and the errors in a page that its checks must reject."""

import os
import shutil
import subprocess
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from harness.browser import Browser
from harness.process import ROOT, wait_for

from .support.server import serve

BUILD = ["scripts/build_site.sh"]
CHECK = ["scripts/checks/check_docs.sh", "--links-only"]
PHONE = 390


@pytest.fixture
def target(tmp_path, monkeypatch):
    """A target directory for the site, which shares the installed mdBook with the real one."""
    tools = Path(ROOT, os.environ.get("CARGO_TARGET_DIR", "target"), "interop")
    tools.mkdir(parents=True, exist_ok=True)
    folder = tmp_path / "target"
    folder.mkdir()
    (folder / "interop").symlink_to(tools)
    monkeypatch.setenv("CARGO_TARGET_DIR", str(folder))
    return folder


@pytest.fixture
def run_with(tmp_path, target):
    """Runs a command in a repository that has our scripts, a tiny manual and the given files."""
    root = tmp_path / "repository"
    shutil.copytree(Path(ROOT, "scripts"), root / "scripts", symlinks=True, ignore=shutil.ignore_patterns("*.md"))
    subprocess.check_call(["git", "init", "--quiet", root])
    manual = {
        "README.md": "# Home\n",
        "CHANGELOG.md": "# Changelog\n",
        "docs/SUMMARY.md": "- [Home](../README.md)\n- [Changes](../CHANGELOG.md)\n- [Commands](cli.md)\n",
        "docs/cli.md": "# Commands\n",
    }

    def run(command, files):
        for name, text in (manual | files).items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text)
        return subprocess.run(command, cwd=root, capture_output=True, text=True)

    return run


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("1. Run:\n\n   ```sh\n   false\n   ```", ":3: write a fence"),
        ("- ```sh\n  false\n  ```", ":1: write a fence"),
        ("> ```sh\n> false\n> ```", ":1: write a fence"),
        ("~~~sh\nfalse\n~~~", ":1: write a fence"),
        ("````sh\nfalse\n````", ":1: write a fence"),
        ("```text\none\n``` \n\n```sh\nfalse\n```", ":3: write a fence"),
        ("```sh\nfalse", ":1: this block is never closed"),
        ("Run:\n\n    false", ":3: write code between fences"),
        ("> Run:\n>\n>     false", ":3: write code between fences"),
        ("<pre>false</pre>", ":1: write code between fences"),
        (" <!-- running: p2pctl dev -->", ":1: write an action"),
        ("```\nfalse\n```", "does not say what it is"),
        ("```bash\nfalse\n```", "does not say what it is"),
        ("```sh skipped\nfalse\n```", "unknown option"),
        ("```sh example\nfalse\n```", "may be marked `example`"),
        ("```sh\nfalse\n```", "does not run a block"),
        ("[gone](gone.md)", "gone.md does not exist"),
    ],
)
def test_an_error_in_a_new_subfolder_is_rejected(run_with, text, complaint):
    done = run_with(CHECK, {"docs/new/folder/page.md": text + "\n"})
    assert done.returncode == 1
    assert "docs/new/folder/page.md" in done.stderr
    assert complaint in done.stderr


def test_text_that_only_resembles_a_hidden_block_is_accepted(run_with):
    text = "- one\n\n    - two\n      and `<pre>`\n\n```text\n\n    indented\n    ~~~~~~~~\n```\n"
    text += "\n```bash restart.sh\nfalse\n```\n"
    assert run_with(CHECK, {"docs/page.md": text}).returncode == 0


def test_an_example_of_the_reference_need_only_parse(run_with):
    assert run_with(CHECK, {"docs/cli.md": "```usage\np2pctl <NAME>\n```\n```sh example\nfalse\n```\n"}).returncode == 0
    assert "does not parse" in run_with(CHECK, {"docs/cli.md": "```sh example\np2pctl 'open\n```\n"}).stderr


@pytest.mark.parametrize(
    ("files", "complaint"),
    [
        ({"docs/new/page.md": "# New\n"}, "docs/new/page.md is missing from the sidebar"),
        ({"README.md": "[gone](docs/cli.md#gone)\n"}, "docs/cli.html#gone leads to no heading"),
        ({"README.md": '<img src="gone.png">\n'}, "gone.png is not in the repository"),
        ({"README.md": "[by reference]\n\n[by reference]: gone.md\n"}, "gone.html is not on the site"),
        ({"README.md": "[key](ca.key)\n", "ca.key": "", ".gitignore": "*.key\n"}, "ca.key is not in the repository"),
        ({"README.md": "Type <name> here.\n"}, "unclosed HTML tag"),
    ],
)
def test_a_broken_site_fails_to_build(run_with, files, complaint):
    done = run_with(BUILD, files)
    assert done.returncode == 1
    assert complaint in done.stderr


@pytest.mark.smoke
def test_the_site_displays_linked_source_files(run_with, target):
    links = "[home](../README.md#home), [folder](../.ci/), `[code](kept)`\n"
    done = run_with(BUILD, {"docs/cli.md": links, ".ci/run.sh": "sort <in\n"})
    assert done.returncode == 0, done.stderr
    assert "[code](kept)" in (target / "site/docs/cli.html").read_text()
    assert "sort &lt;in" in (target / "site/source/_ci/run_sh.html").read_text()


def test_the_copy_button_leaves_out_prompts_and_output(run_with, target, stack):
    session = (
        "c-1$   p2pctl policy allow db \\\n"
        "         --workload shop \\\n"
        "         --by-name\n"
        "Output that ends in \\\n"
        "and costs 5$ more\n"
        "\n"
        "web-1$ echo 'a$ b' <in\n"
        "$ true\n"
    )
    commands = "p2pctl policy allow db \\\n         --workload shop \\\n         --by-name\necho 'a$ b' <in\ntrue"
    script = "cat <<'END'\nc-1$ is text here\nEND\n"
    done = run_with(BUILD, {"docs/cli.md": f"```console\n{session}```\n\n```sh\n{script}```\n"})
    assert done.returncode == 0, done.stderr
    port = serve(stack, ThreadingHTTPServer, partial(SimpleHTTPRequestHandler, directory=target))
    browser = stack.enter_context(Browser())
    browser.open(f"http://127.0.0.1:{port}/site/docs/cli.html")
    browser.devtools("Browser.grantPermissions", permissions=["clipboardReadWrite"])

    def copy(language):
        block = f"pre:has(.language-{language})"
        # The button shows only while the pointer is over its block.
        browser.click(block)
        browser.click(f"{block} .clip-button")
        return browser.run("return navigator.clipboard.readText()")

    assert copy("console") == commands
    assert copy("sh") == script
    assert browser.text(".language-console") == session
    assert browser.complaints() == []


def test_the_site_can_be_searched_and_read_on_a_phone(target, stack):
    subprocess.check_call(BUILD, cwd=ROOT)
    port = serve(stack, ThreadingHTTPServer, partial(SimpleHTTPRequestHandler, directory=target))
    # Below a path, as on GitHub Pages.
    site = f"http://127.0.0.1:{port}/site"
    browser = stack.enter_context(Browser())
    browser.look(PHONE, 800, phone=True)

    def finds(page):
        links = browser.run("return [...document.querySelectorAll('#mdbook-searchresults a')].map(it => it.pathname)")
        return f"/site/docs/{page}.html" in links[:5]

    searches = {"canary": "deploys", "Grafana": "monitoring", "backup": "backup", "firewall": "networks"}
    for query, page in searches.items():
        browser.open(f"{site}/index.html")
        browser.click("#mdbook-search-toggle")
        browser.type("#mdbook-searchbar", query)
        wait_for(partial(finds, page), f"a search for {query} finds {page}")

    pages = browser.run("return [...document.querySelectorAll('#mdbook-sidebar a[href$=html]')].map(it => it.href)")
    assert f"{site}/deploy/index.html" in pages
    for page in pages:
        browser.open(page)
        # mdBook lets the content scroll sideways, so the document itself always fits.
        assert browser.run("return document.querySelector('#mdbook-content').scrollWidth") <= PHONE, page
        assert browser.run("return [...document.images].every(it => it.naturalWidth > 0)"), page
    assert browser.complaints() == []
