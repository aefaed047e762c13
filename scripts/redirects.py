"""An mkdocs hook that keeps the addresses of moved pages working. `extra.redirects` in mkdocs.yml lists them."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

from mkdocs.exceptions import PluginError

if TYPE_CHECKING:
    from mkdocs.config.defaults import MkDocsConfig

# The script keeps a link's anchor, which the refresh would drop.
PAGE: Final = """<!doctype html>
<meta charset="utf-8">
<title>Moved</title>
<script>location.replace("{url}" + (location.hash || "{anchor}"))</script>
<meta http-equiv="refresh" content="0; url={url}{anchor}">
<a href="{url}{anchor}">This page has moved.</a>
"""


def on_post_build(config: MkDocsConfig) -> None:
    """Write a page at each old address."""
    site = Path(config.site_dir)
    for old, new in config.extra["redirects"].items():
        name, mark, anchor = new.replace(".md", "").partition("#")
        target = site / name / "index.html"
        if not target.exists() or (anchor and f'id="{anchor}"' not in target.read_text(encoding="utf-8")):
            raise PluginError(f"{old} redirects to {new}, which does not exist")
        folder = site / old.removesuffix(".md")
        folder.mkdir(exist_ok=True)
        (folder / "index.html").write_text(PAGE.format(url=f"../{name}/", anchor=mark + anchor), encoding="utf-8")
