"""The options that all runs take."""

import argparse
import re
import signal
import sys
from pathlib import Path


def parser(description: str | None, directory: str) -> argparse.ArgumentParser:
    # So that the servers are stopped and their data is removed.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    options = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("binary", type=lambda path: Path(path).resolve(), help="a release build of borough")
    options.add_argument("--engine", choices=["fjall", "sled"], default="fjall", help="default: fjall")
    options.add_argument("--dir", type=Path, default=Path(directory), help=f"for data and logs (default: {directory})")
    options.add_argument("--set", type=setting, action="append", default=[], metavar="KEY=VALUE", help="a node setting")
    return options


def setting(text: str) -> tuple[str, str]:
    key, value = text.split("=", 1)
    return key, value


def size(text: str) -> int:
    if not (match := re.fullmatch(r"([\d.]+)([MGT])B", text)):
        raise argparse.ArgumentTypeError("expected a size such as 60MB or 20GB")
    return int(float(match[1]) * {"M": 1e6, "G": 1e9, "T": 1e12}[match[2]])
