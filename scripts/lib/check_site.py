#!/usr/bin/env python3
"""check_site.py FOLDER: checks that each link, anchor and image of a built site leads to something in FOLDER. Links to
other sites are not followed. Prints the broken ones and exits with 1 if there are any."""

import sys
from collections.abc import Iterator
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit


class Page(HTMLParser):
    def __init__(self, path: Path) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.links: list[str] = []
        self.feed(path.read_text("utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if value and name == "id":
                self.anchors.add(value)
            elif value and name == "srcset":
                self.links += [candidate.split()[0] for candidate in value.split(",")]
            # Only 404.html has a base, which is the site's root on its server.
            elif value and name in ("href", "src") and tag != "base":
                self.links.append(value)


def findings(site: Path, pages: dict[Path, Page]) -> Iterator[str]:
    for path, page in pages.items():
        for link in page.links:
            url = urlsplit(link)
            if url.scheme or url.netloc:
                continue
            target = (path.parent / unquote(url.path)).resolve() if url.path else path
            if not target.is_relative_to(site) or not target.is_file():
                yield f"{path.relative_to(site)}: {link} is not on the site"
            elif url.fragment and target in pages and unquote(url.fragment) not in pages[target].anchors:
                yield f"{path.relative_to(site)}: {link} leads to no heading"


def main() -> None:
    site = Path(sys.argv[1]).resolve()
    pages = {path: Page(path) for path in sorted(site.rglob("*.html"))}
    if site / "index.html" not in pages:
        sys.exit(f"{site} has no index.html")
    if problems := dict.fromkeys(findings(site, pages)):
        sys.exit("\n".join(problems))
    print(f"{len(pages)} pages of the site: all links, anchors and images are valid")


if __name__ == "__main__":
    main()
