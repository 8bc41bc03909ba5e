"""Finds the links in the repository that lead nowhere."""

import posixpath
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import unquote

from markdown import ROOT, anchors, line_of, links

CONTENTS = "docs/README.md"
# A comment or a message names a page by its path from the root. The first branch skips the pages of other sites.
MENTION = re.compile(r"://\S+|\b(docs/[\w/.-]+\.md(?:#[\w-]+)?)")
# These name the pages of a released manual.
ABOUT_RELEASES = ("tests/stored/", "tests/update/breaks.txt")

# Released programs and their Prometheus rules print these links, so they must keep working.
RELEASED_PAGES = "examples.md fencing.md kubernetes.md proxy.md proxy/scripts.md proxy/shield.md"
RELEASED_ALARMS = """
    access_file_invalid access_files_differ assigners_absent callers_lag callers_misroute certificate_expires clocks_differ
    configuration_rejected descriptors_nearly_used disk_nearly_full disk_slow documents_rejected keys_quarantined
    member_behind member_unreachable move_stuck no_leader operator_tokens_differ proxy_certificate_expires
    requests_failing shared_token_used slices_unserved state_lost_by_drain tasks_failing tasks_missing
    tasks_without_secret token_expires versions_differ foreign_cluster home_without_task server_exposed several_workers
    store_failing tasks_relayed tasks_unhealthy tasks_unstable work_lost"""


def broken_links() -> Iterator[str]:
    files = subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT, text=True).split("\0")[:-1]
    paths = {*files, *(str(folder) for file in files for folder in Path(file).parents)}
    headings = {file: anchors(file) for file in files if file.endswith(".md")}
    for location, target in all_links(files):
        path, _, anchor = target.partition("#")
        if path not in paths:
            yield f"{location}: Git has no file {path}"
        elif anchor and anchor not in headings.get(path, ()):
            yield f"{location}: {path} has no heading for #{anchor}"

    listed = {resolve(CONTENTS, link).partition("#")[0] for _, link in links(CONTENTS)}
    for page in sorted(headings.keys() - listed - {CONTENTS}):
        if page.startswith("docs/") and not page.startswith("docs/internals/"):
            yield f"{CONTENTS}: {page} is not listed"


def all_links(files: list[str]) -> Iterator[tuple[str, str]]:
    """Yields the location of each link, and its target as a path from the root."""
    for file in files:
        if file.endswith(".md"):
            for line, link in links(file):
                if not re.match(r"[a-z]+:", link):
                    yield f"{file}:{line}", resolve(file, link)
        elif not file.startswith(ABOUT_RELEASES) and (ROOT / file).is_file():
            for found in MENTION.finditer((ROOT / file).read_text(errors="replace")):
                if found[1]:
                    yield f"{file}:{line_of(found)}", found[1]
    for page in RELEASED_PAGES.split():
        yield "a released program", f"docs/{page}"
    for alarm in RELEASED_ALARMS.split():
        yield "a released Prometheus rule", f"docs/operations.md#{alarm}"


def resolve(page: str, link: str) -> str:
    path, mark, anchor = unquote(link).partition("#")
    target = posixpath.normpath(posixpath.join(posixpath.dirname(page), path)).lstrip("/") if path else page
    return target + mark + anchor
