"""The load generator, `borough bench`, and the numbers that it and its callers take."""

import argparse
import json
import resource
import subprocess

from cluster import environment
from processes import Failed


def number(kind, low, high):
    """A parser of numbers from `low` to `high`."""
    def parse(text):
        try:
            value = kind(text)
        except ValueError:
            raise argparse.ArgumentTypeError(f"{text!r} is not a number") from None
        if not low <= value <= high:
            raise argparse.ArgumentTypeError(f"{text} is not between {low} and {high}")
        return value
    return parse


def generate(options, peer, urls, mix, *more):
    """Puts `mix`, as `borough bench` takes it, on `urls`; answers the report and the generator's own processor time in seconds."""
    command = [
        options.generator, "bench", "--router", ",".join(urls), "--mix", mix, "--connections", str(options.connections),
        "--value-bytes", str(options.value_bytes), "--keys", str(options.keys), "--batch", str(options.batch),
        "--timeout", str(options.timeout), "--warm-up", "0", "--json", *more,
    ]
    if peer.requests:
        command += ["--requests", peer.requests]
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    done = subprocess.run(command, check=False, capture_output=True, text=True, env=environment())
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    if done.returncode != 0:
        raise Failed(f"{mix}: the load generator ended with {done.returncode}: {done.stderr.strip()} {done.stdout.strip()}")
    return json.loads(done.stdout), after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
