"""Packs a Linux binary into the wheel `borough-server`, which installs it as a script.

Usage: build_wheel.py BINARY VERSION OUTPUT-DIR

It runs on the Python 3.9 of the release workflow's image, and needs no packages.
"""

import base64
import hashlib
import os
import platform
import re
import stat
import subprocess
import sys
import time
import zipfile
from pathlib import Path

# The manylinux tags promise that a wheel needs no other libraries than these.
SYSTEM_LIBRARY = re.compile(r"(libc|libm|libdl|librt|libpthread|libgcc_s|ld-linux[\w-]*)\.so\.\d+")
# The oldest that pip knows on every architecture.
GLIBC_MINOR_MIN = 17
# 1980, before which ZIP has no dates.
ZIP_EPOCH = 315_532_800


def platform_tag(binary: Path) -> str:
    """Names the newest glibc whose symbols the binary uses, so that pip refuses it on older systems."""
    command = ["readelf", "--dynamic", "--version-info", "--wide", str(binary)]
    elf = subprocess.check_output(command, text=True, env={**os.environ, "LC_ALL": "C"})
    if not all(SYSTEM_LIBRARY.fullmatch(name) for name in re.findall(r"\(NEEDED\).*\[(.*)\]", elf)):
        return f"linux_{platform.machine()}"
    minors = [int(minor) for minor in re.findall(r"Name: GLIBC_2\.(\d+)", elf)]
    return f"manylinux_2_{max([GLIBC_MINOR_MIN, *minors])}_{platform.machine()}"


def record(path: str, content: bytes) -> str:
    digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
    return f"{path},sha256={digest},{len(content)}\n"


def build(binary: Path, version: str, folder: Path) -> None:
    # Python spells 1.0.0-rc.1 as 1.0.0rc1.
    version = re.sub(r"-(a|b|rc)[a-z]*\.?", r"\1", version)
    name, tag = f"borough_server-{version}", f"py3-none-{platform_tag(binary)}"
    script = f"{name}.data/scripts/borough"
    metadata = (
        f"Metadata-Version: 2.4\nName: borough-server\nVersion: {version}\n"
        "Summary: The borough program, for development and tests\n"
        "License-Expression: Apache-2.0\nLicense-File: LICENSE\n"
    )
    files = {
        script: binary.read_bytes(),
        f"{name}.dist-info/licenses/LICENSE": (Path(__file__).resolve().parents[2] / "LICENSE").read_bytes(),
        f"{name}.dist-info/METADATA": metadata.encode(),
        f"{name}.dist-info/WHEEL": f"Wheel-Version: 1.0\nRoot-Is-Purelib: false\nTag: {tag}\n".encode(),
    }
    records = "".join(record(path, content) for path, content in files.items())
    files[f"{name}.dist-info/RECORD"] = f"{records}{name}.dist-info/RECORD,,\n".encode()
    date = time.gmtime(max(int(os.environ.get("SOURCE_DATE_EPOCH", "0")), ZIP_EPOCH))[:6]
    with zipfile.ZipFile(folder / f"{name}-{tag}.whl", "w") as wheel:
        for path, content in files.items():
            entry = zipfile.ZipInfo(path, date)
            entry.external_attr = (stat.S_IFREG | (0o755 if path == script else 0o644)) << 16
            wheel.writestr(entry, content, zipfile.ZIP_DEFLATED)


if __name__ == "__main__":
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    build(Path(sys.argv[1]), sys.argv[2], Path(sys.argv[3]))
