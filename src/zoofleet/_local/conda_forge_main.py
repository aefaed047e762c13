"""The script behind `conda_forge.program`: `conda_forge_main.py PACKAGE FOLDER`.

It installs the package and its dependencies into the folder. On failure, it prints the reason and exits with code 1.

py-rattler's threads can still call into Python after a result has arrived, which aborts a process whose interpreter is
shutting down (https://github.com/PyO3/pyo3-async-runtimes/issues/40). It therefore runs in its own process, which exits
without that shutdown.
"""

import asyncio
import os
import sys

import rattler


async def _install(package: str, folder: str) -> None:
    records = await rattler.solve(["conda-forge"], [package], virtual_packages=rattler.VirtualPackage.detect())
    await rattler.install(records, folder, show_progress=False)


def main() -> None:
    """Install the package, and exit."""
    try:
        asyncio.run(_install(sys.argv[1], sys.argv[2]))
    except Exception as error:  # noqa: BLE001 - py-rattler's errors have no common base class
        sys.stderr.write(f"{error}\n")
        sys.stderr.flush()
        os._exit(1)
    os._exit(0)


if __name__ == "__main__":
    main()
