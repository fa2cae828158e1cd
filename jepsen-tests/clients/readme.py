"""Runs the README's demonstration, as the page has it, beside a new `borough dev`.

Usage: readme.py BOROUGH
"""

import shutil
import sys
import tempfile
from pathlib import Path

from cluster import dev
from guide import REPOSITORY, check
from page import Example, demonstration

SAMPLES = "jepsen-tests/data"


def main(borough: Path) -> int:
    example = Example("README", "python", {}, demonstration(REPOSITORY / "README.md"))
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as temporary:
        # What a reader's clone has after the run command. An import writes its progress beside the input.
        clone = Path(temporary, "borough")
        shutil.copytree(REPOSITORY / SAMPLES, clone / SAMPLES)
        (clone / "target/quick").mkdir(parents=True)
        (clone / "target/quick/borough").symlink_to(borough)
        with dev(borough, clone / "borough-dev") as router:
            return 0 if check(example, clone, router) else 1


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    sys.exit(main(Path(sys.argv[1]).resolve()))
