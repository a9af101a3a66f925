#!/usr/bin/env python3
"""stage_site.py FOLDER: copies the pages to FOLDER, as the source of an mdBook. The copy keeps the repository's layout,
except that a README.md becomes the index of its folder. Each source file or folder that a page links to becomes a plain
HTML page, so that the site needs no address of the repository."""

import html
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from pages import all_pages

SUMMARY = Path("docs/SUMMARY.md")
# mdBook makes this page of the summary.
CONTENTS = Path("toc.html")
# Releases install the sidebar with the manual, but not the scripts.
NOT_IN_SIDEBAR = {SUMMARY, Path("scripts/README.md"), Path("scripts/checks/timers.md")}
IMAGES = {".gif", ".jpg", ".png", ".svg", ".webp"}
# Blocks and code spans match too, so that what looks like a link in them stays as it is.
PART = re.compile(
    r"^```(?P<language>\S*)[^\n]*\n(?P<body>.*?)^```$|`[^`\n]+`"
    r'|(?P<before>\]\(|\b(?:href|src|srcset)=")(?P<path>[^\s)"#:]+)(?=[\s)"#])',
    re.MULTILINE | re.DOTALL,
)
# Other blocks become plain text. `rust` becomes `rs`, so that mdBook neither hides lines nor adds a main function.
HIGHLIGHTED = {"bash", "console", "go", "ini", "java", "js", "json", "nginx", "python", "sh", "sql", "toml", "yaml"}
SOURCE_PAGE = """<!DOCTYPE html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>{title}</title>
<p><a href="{home}">P2P Core</a>: <code>{title}</code></p>
<pre style="white-space: pre-wrap; overflow-wrap: anywhere">{body}</pre>
</html>
"""


class Book:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.pages = set(map(Path, all_pages())) - NOT_IN_SIDEBAR
        listed = subprocess.check_output(["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"])
        files = {path for name in listed.decode().split("\0") if (path := Path(name)).is_file()}
        # Only these are published, never a file that git ignores, such as a key.
        self.paths = files | {parent for file in files for parent in file.parents}
        self.linked: set[Path] = set()

    def destination(self, path: Path) -> Path:
        """Returns where a path of the repository is in the book."""
        if path == SUMMARY:
            return CONTENTS
        if path / "README.md" in self.pages:
            return path / "index.md"
        if path in self.pages:
            return path.with_name("index.md") if path.name == "README.md" else path
        if path.suffix in IMAGES:
            return path
        # GitHub Pages leaves out names that begin with a dot, and mdBook replaces `.md` in links.
        return Path("source", str(path).replace(".", "_") + ".html")

    def link(self, path: Path, start: Path) -> str:
        """Returns the link from the file `start` of the book to a path of the repository, and stages its target."""
        destination = self.destination(path)
        is_new = path not in self.linked
        self.linked.add(path)
        if is_new and destination.suffix in IMAGES:
            shutil.copyfile(path, self.prepare(destination))
        elif is_new and destination.suffix == ".html" and destination != CONTENTS:
            self.stage_source(path, destination)
        return os.path.relpath(destination, start.parent)

    def prepare(self, destination: Path) -> Path:
        (self.folder / destination).parent.mkdir(parents=True, exist_ok=True)
        return self.folder / destination

    def stage_source(self, path: Path, destination: Path) -> None:
        if path.is_dir():
            children = sorted(self.paths.intersection(path.iterdir()))
            links = {child.name: re.sub(r"\.md$", ".html", self.link(child, destination)) for child in children}
            body = "\n".join(f'<a href="{html.escape(link)}">{html.escape(name)}</a>' for name, link in links.items())
        else:
            body = html.escape(path.read_text("utf-8", errors="replace"))
        home = os.path.relpath("index.html", destination.parent)
        self.prepare(destination).write_text(
            SOURCE_PAGE.format(title=html.escape(str(path)), home=home, body=body), "utf-8"
        )

    def stage_page(self, page: Path, destination: Path) -> None:
        def convert(part: re.Match[str]) -> str:
            if part["body"] is not None:
                language = part["language"] if part["language"] in HIGHLIGHTED else "text"
                return f"```{'rs' if part['language'] == 'rust' else language}\n{part['body']}```"
            if not part["path"]:
                return part[0]
            path = Path(os.path.normpath(page.parent / part["path"]))
            if path not in self.paths:
                sys.exit(f"{page}: {part['path']} is not in the repository")
            return part["before"] + self.link(path, destination)

        self.prepare(destination).write_text(PART.sub(convert, page.read_text("utf-8")), "utf-8")


def main() -> None:
    book = Book(Path(sys.argv[1]))
    book.stage_page(SUMMARY, Path("SUMMARY.md"))
    if missing := sorted(book.pages - book.linked):
        sys.exit("\n".join(f"{page} is missing from the sidebar; add it to {SUMMARY}" for page in missing))
    for page in sorted(book.pages):
        book.stage_page(page, book.destination(page))


if __name__ == "__main__":
    main()
