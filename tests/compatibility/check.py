"""Compares this tree with every release: `python -m tests.compatibility.check`. Exits with 1 if anything broke."""

import shutil
import sys
import tempfile
from pathlib import Path

from tests.compatibility import interfaces, stored_data
from tests.compatibility.releases import RELEASES, extract


def main():
    folder = Path(tempfile.mkdtemp(prefix="zoofleet-compatibility-"))
    trees = {release: extract(release, folder / release) for release in RELEASES}
    broken = False
    for release, tree in trees.items():
        breaks = interfaces.breaks(tree)
        print(f"{release}: {len(breaks)} breaking changes", *breaks, sep="\n  ", flush=True)
        broken |= bool(breaks)
    try:
        stored_data.check(folder, trees)
    except BaseException:
        print(f"stored data: failed; logs are in {folder}")
        raise
    print(f"stored data of {' and '.join(trees)}: opens whole")
    shutil.rmtree(folder)
    return int(broken)


if __name__ == "__main__":
    sys.exit(main())
