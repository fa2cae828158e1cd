"""Checks that every link within the manual's built site leads to a file and an anchor that exist.

Usage: site_links.py FOLDER
"""

import sys
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit


class Page(HTMLParser):
    def __init__(self, path: Path) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.links: list[str] = []
        self.feed(path.read_text(encoding="utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if name == "id" and value:
                self.anchors.add(value)
            elif value and (tag, name) in (("a", "href"), ("img", "src")):
                self.links.append(value)


def main() -> int:
    pages = {path: Page(path) for path in Path(sys.argv[1]).resolve().rglob("*.html")}
    broken = []
    for path, page in pages.items():
        for link in map(urlsplit, page.links):
            if link.scheme:
                continue
            target = (path.parent / unquote(link.path)).resolve() if link.path else path
            lacks_anchor = link.fragment and (target not in pages or link.fragment not in pages[target].anchors)
            if not target.is_file() or lacks_anchor:
                broken.append(f"{path}: broken link {link.geturl()}")
    print("\n".join(broken) or f"checked the links of {len(pages)} pages")
    return 1 if broken or not pages else 0


if __name__ == "__main__":
    sys.exit(main())
