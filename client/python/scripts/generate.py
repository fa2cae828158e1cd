"""Generates the synchronous client, `borough/_sync`, from `borough/_async`. Only its I/O is written twice."""

import re
from pathlib import Path

PACKAGE = Path(__file__).resolve().parent.parent / "src" / "borough"
RULES = [(r"\b(async|await) ", ""), (r"\bAsync(?=[A-Z])", ""), (r"__a(enter|exit|iter|next)__", r"__\1__")]


def generated() -> dict[Path, str]:
    """Returns the text that each generated file should have."""
    files = {}
    for source in sorted((PACKAGE / "_async").glob("*.py")):
        if source.name not in ("__init__.py", "connection.py", "reads.py", "runtime.py"):
            text = source.read_text().replace("StopAsyncIteration", "StopIteration")
            for pattern, replacement in RULES:
                text = re.sub(pattern, replacement, text)
            header = f"# Generated from _async/{source.name} by scripts/generate.py. Do not edit.\n"
            files[PACKAGE / "_sync" / source.name] = header + text
    return files


if __name__ == "__main__":
    for path, content in generated().items():
        path.write_text(content)
