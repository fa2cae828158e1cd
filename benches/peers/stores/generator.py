"""What the generators have in common: their threads, and how their results become comparable figures."""

import math
import os
from collections import Counter
from collections.abc import Sequence

from processes import Failed
from stores.store import Sample


def threads(connections: int) -> int:
    """Two, or up to a quarter of a larger machine's cores. wrk gives each thread the same number of connections."""
    most = max(2, len(os.sched_getaffinity(0)) // 4)
    return max(count for count in range(1, most + 1) if connections % count == 0)


def percentiles(latencies: Counter[int], interval: int) -> list[int]:
    """p50, p99 and the maximum, as wrk computes them. All times are in microseconds.

    A connection sends a request every `interval` on average. While it waits for longer, wrk adds the requests that it
    would have sent, with the time that they would have waited. That cannot be turned off, so pgbench gets it too.
    """
    counts = latencies.copy()
    for latency, count in latencies.items():
        for shorter in range(latency - interval, interval, -interval):
            counts[shorter] += count
    ranks = [math.ceil(counts.total() * share) for share in (0.5, 0.99, 1)]
    found: list[int] = []
    seen = 0
    for latency, count in sorted(counts.items()):
        seen += count
        found += [latency for rank in ranks[len(found) :] if rank <= seen]
    return found


def sample(
    *, requests: int, failed: int, seconds: float, cpu: Sequence[float], latencies_us: Sequence[int] = ()
) -> Sample:
    """`requests` counts only those that succeeded. `cpu` is the seconds of the servers, and of the generator."""
    if requests <= 0:
        raise Failed(f"no request succeeded, and {failed} failed")
    return {
        "requests": requests,
        "failed": failed,
        "perSecond": requests / seconds,
        **{name: us / 1e3 for name, us in zip(("p50Ms", "p99Ms", "maxMs"), latencies_us, strict=bool(latencies_us))},
        **{name: used * 1e6 / requests for name, used in zip(("cpuUs", "generatorCpuUs"), cpu, strict=True)},
        "load1": os.getloadavg()[0],
    }
