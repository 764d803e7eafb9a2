"""An mdBook preprocessor that keeps links to files outside of docs/ working.

The pages link to such files by relative paths, which work on a forge. The site has only docs/, so this adds a page for
each linked file or directory, and points the links to it.
"""

import json
import os
import re
import sys
from pathlib import Path

DOCS = Path(__file__).resolve().parent.parent
ROOT = DOCS.parent
# Matches code too, so that what looks like a link in it stays as it is.
CODE_OR_LINK = re.compile(r"""(?ms:^ *```.*?^ *```)|`[^`\n]*`|(?P<start>\]\(|<img src=")(?P<path>[^)"#:\s]+)(?=[)"#])""")
LANGUAGES = {".rs": "rust", ".sh": "bash", ".yml": "yaml", ".proto": "protobuf"}


def is_published(file):
    """Returns whether the site can link to the file itself. A browser would run or download an agent, not show it."""
    return file.is_relative_to(DOCS) and not file.is_relative_to(DOCS / "guides/agents")


def place(file):
    """Returns the path of a file's page in the book."""
    if is_published(file):
        page = (file / "README.md" if file.is_dir() else file).relative_to(DOCS)
        return page.with_name("index.md") if page.name == "README.md" else page
    # Some web servers hide names that begin with a dot, and mdBook would take `.md` in the middle for the end.
    return Path("files", str(file.relative_to(ROOT)).replace(".", "-") + ".md")


def markdown(file):
    """Returns the text of the page for a file or directory."""
    title = f"# {file.relative_to(ROOT)}\n\n"
    if file.is_dir():
        return title + "".join(f"- [{entry.name}]({file.name}/{entry.name})\n" for entry in sorted(file.iterdir()))
    if file.suffix == ".md":
        return file.read_text()
    return f"{title}````{LANGUAGES.get(file.suffix, file.suffix[1:])}\n{file.read_text()}````\n"


def relink(text, file, linked):
    """Points the links in the text of `file` to pages. Appends the files that need a page to `linked`."""

    def replace(match):
        if not match["path"]:
            return match[0]
        target = (file.parent / match["path"]).resolve()
        if not target.exists():
            sys.exit(f"{file.relative_to(ROOT)} links to {match['path']}, which doesn't exist")
        if not is_published(target) and target not in linked:
            linked.append(target)
        return match["start"] + os.path.relpath(place(target), place(file).parent)

    return CODE_OR_LINK.sub(replace, text)


def chapters(items):
    for item in items:
        if "Chapter" in item:
            yield item["Chapter"]
            yield from chapters(item["Chapter"]["sub_items"])


def main():
    _, book = json.load(sys.stdin)
    linked = []
    for chapter in chapters(book["items"]):
        chapter["content"] = relink(chapter["content"], DOCS / chapter["source_path"], linked)

    # The list grows during the loop, since these pages have links too.
    pages = {}
    for file in linked:
        text = markdown(file)
        pages[file] = relink(text, file, linked) if file.is_dir() or file.suffix == ".md" else text

    parent = next(chapter for chapter in chapters(book["items"]) if chapter["source_path"] == "site/files.md")
    for number, file in enumerate(sorted(pages), 1):
        page = {
            "name": str(file.relative_to(ROOT)),
            "content": pages[file],
            "number": [*parent["number"], number],
            "sub_items": [],
            "path": str(place(file)),
            "source_path": None,
            "parent_names": [parent["name"]],
        }
        parent["sub_items"].append({"Chapter": page})
    json.dump(book, sys.stdout)


# mdBook first asks with `supports RENDERER`, and takes the exit status as the answer.
if len(sys.argv) == 1:
    main()
