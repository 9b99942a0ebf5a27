"""Build the documentation site in build/site/html with Zensical. A broken link or anchor fails the build.

The pages keep their paths in the repository, so one relative link works both there and on the site. README.md is the home
page, and its table of pages is the navigation.
"""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

PROJECT = Path(__file__).resolve().parent.parent
SITE = PROJECT / "build" / "site"
# These pages are for contributors, and would crowd the guides out of a user's search results.
SPECIFICATIONS = PROJECT / "docs" / "rocketmq"
UNSEARCHED = "---\nsearch:\n  exclude: true\n---\n\n"
LINK_TARGET = re.compile(r"\]\((?!\w+:)([^)#\s]+)")
REMOTE_RESOURCE = re.compile(
    r'<(?:script|img|iframe|source|link(?![^>]*"canonical"))\b[^>]*\b(?:src|srcset|href)="(?:https?:)?//[^"]*"'
)


def site_files() -> set[Path]:
    """Return the pages, their pictures, and the other files of the repository that they link to."""
    files = {*PROJECT.glob("*.md"), *PROJECT.glob("docs/**/*")}
    for page in [file for file in files if file.suffix == ".md"]:
        files |= {(page.parent / link).resolve() for link in LINK_TARGET.findall(page.read_text("utf-8"))}
    return {file for file in files if file.is_file()}


def with_plain_pipes(page: str) -> str:
    """Unescape pipes in the code spans of tables. GitHub needs the backslash, but Zensical would show it."""

    def unescape(row: re.Match[str]) -> str:
        return re.sub(r"`[^`]*`", lambda span: span[0].replace(r"\|", "|"), row[0])

    return re.sub(r"(?m)^\|.*$", unescape, page)


def navigation(readme: str) -> dict[str, list[str]]:
    """Return the pages of each row of the README's Documentation table."""
    rows = re.findall(r"(?m)^\| (.+?) \| (\[.+) \|$", readme.partition("\n## Documentation\n")[2])
    return {section: LINK_TARGET.findall(links) for section, links in rows}


def configuration() -> str:
    sections = navigation((PROJECT / "README.md").read_text("utf-8"))
    entries = "".join(f", {{ {json.dumps(name)} = {json.dumps(pages)} }}" for name, pages in sections.items())
    settings = (PROJECT / "scripts" / "site.toml").read_text("utf-8")
    return settings.replace("[project]\n", f'[project]\nnav = [{{ "Home" = "README.md" }}{entries}]\n')


def main() -> None:
    shutil.rmtree(SITE, ignore_errors=True)
    for file in site_files():
        copy = SITE / "source" / file.relative_to(PROJECT)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if file.suffix == ".md":
            front_matter = UNSEARCHED if file.parent == SPECIFICATIONS else ""
            copy.write_text(front_matter + with_plain_pipes(file.read_text("utf-8")), "utf-8")
        else:
            shutil.copyfile(file, copy)
    (SITE / "zensical.toml").write_text(configuration(), "utf-8")
    if subprocess.run([sys.executable, "-m", "zensical", "build", "--strict"], cwd=SITE).returncode:
        sys.exit("error: the site did not build; correct the pages that are named above")
    for page in SITE.glob("html/**/*.html"):
        if remote := REMOTE_RESOURCE.search(page.read_text("utf-8")):
            sys.exit(f"error: {page} loads {remote[0]} from another host; add that file to docs/ instead")
    print("To read and search the site: python3 -m http.server --bind 127.0.0.1 --directory build/site/html")


if __name__ == "__main__":
    main()
