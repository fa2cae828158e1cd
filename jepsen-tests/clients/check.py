"""Runs the scenarios and a random load with the client of each language, against a real cluster."""

import argparse
import asyncio
import contextlib
import itertools
import random
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import driver
import scenario
from cluster import dev, router
from load import Load, run_all
from store import Store

HERE = Path(__file__).resolve().parent
# Most of a case's time is spent waiting.
CASES_AT_ONCE = 24
FULL_ONLY = ("own-fetch", "python-httpx", "asyncio-httpx")
# More would leave the cluster too little CPU. `--driver` selects the others.
UNDER_LOAD = ("rust", "typescript", "python", "asyncio")


def commands(rust_driver: Path) -> dict[str, list[str | Path]]:
    python: list[str | Path] = [sys.executable, "-B", HERE / "drivers/python.py"]
    typescript: list[str | Path] = ["node", HERE / "build/typescript.js"]
    return {
        "rust": [rust_driver],
        "typescript": typescript,
        "node-fetch": [*typescript, "--node-fetch"],
        "own-fetch": [*typescript, "--own-fetch"],
        "python": python,
        "asyncio": [*python, "--asyncio"],
        "python-httpx": [*python, "--httpx"],
        "asyncio-httpx": [*python, "--asyncio", "--httpx"],
    }


async def check_scenarios(store: Store, drivers: list[driver.Driver], options: argparse.Namespace) -> bool:
    await store.apply(scenario.SCHEMA)
    cases = [case for case in scenario.cases(HERE / "scenarios") if options.only in case.name]
    slots = asyncio.Semaphore(CASES_AT_ONCE)
    choices = random.Random(options.seed)

    def chosen() -> list[scenario.Case]:
        if not options.short:
            return cases
        return [choices.choice(list(group)) for _, group in itertools.groupby(cases, lambda case: case.scenario)]

    async def passes(case: scenario.Case, used: driver.Driver, defect: str | None) -> bool:
        async with slots:
            if defect:
                # A busy machine can hide a defect, for example by adding the pause that it leaves out.
                caught = await scenario.failure_of(case, store, used, defect)
                caught = caught or await scenario.failure_of(case, store, used, defect)
                failure = None if caught else f"the defect {defect} was not caught"
            else:
                failure = await scenario.failure_of(case, store, used)
        if failure:
            print(f"FAILED {used.name}: {case.name}\n  {failure}", flush=True)
        return not failure

    pairs = [(case, used) for used in drivers for case in chosen() if used.combines or "combines" not in case.scenario]
    runs = [passes(case, used, None) for case, used in pairs]
    catching = [case for case in chosen() if "catches" in case.scenario]
    runs += [passes(case, drivers[turn % len(drivers)], case.scenario["catches"]) for turn, case in enumerate(catching)]
    results = await asyncio.gather(*runs)
    print(f"scenarios: {len(runs)} runs, {len(catching)} of them with a defect, {results.count(False)} failed")
    return bool(cases) and all(results)


async def check_load(store: Store, drivers: list[driver.Driver], directory: Path, seed: int, seconds: float) -> bool:
    loads = [Load(store, used, seed) for used in drivers]
    defective = Load(store, drivers[seed % len(drivers)], seed, "no-key")
    with router(store.borough, directory) as second:
        rounds = await run_all([*loads, defective], [store.router, second], directory, seed, seconds)
    print(f"load: each node and a router were killed in {rounds} round(s)")
    for load in loads:
        print(f"{'FAILED ' if load.faults else ''}{load.name}: {load.summary()}", *load.faults[:10], sep="\n  ")
    repeated = sum(" times: " in fault for fault in defective.faults)
    print(f"{'' if repeated else 'FAILED '}without idempotency keys, the audit rejects {repeated} writes")
    return repeated > 0 and not any(load.faults for load in loads)


async def check(options: argparse.Namespace, store: Store, directory: Path) -> bool:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(CASES_AT_ONCE))
    async with contextlib.AsyncExitStack() as stack:
        chosen = options.driver or [name for name in commands(Path()) if not (options.short and name in FULL_ONLY)]
        drivers = [await stack.enter_async_context(driver.start(n, commands(options.rust_driver)[n])) for n in chosen]
        start = time.monotonic()
        passed = options.only == "load" or await check_scenarios(store, drivers, options)
        middle = time.monotonic()
        if options.only in ("", "load"):
            loaded = [used for used in drivers if options.driver or used.name in UNDER_LOAD]
            passed &= await check_load(store, loaded, directory, options.seed, options.seconds)
        print(f"scenarios took {middle - start:.0f} s, and the load {time.monotonic() - middle:.0f} s")
        return passed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("borough", type=Path)
    parser.add_argument("rust_driver", type=Path, help="the program that `cargo build -p borough-driver` builds")
    parser.add_argument("--driver", action="append", choices=commands(Path()), help="default: all")
    parser.add_argument("--only", default="", help="run the cases with this text in their name, or `load`")
    parser.add_argument("--short", action="store_true", help="give each driver one case of each scenario")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument("--seconds", type=float, default=0, help="keep killing processes for at least this long")
    parser.add_argument("--engine", choices=("sled", "fjall"), default="sled")
    options = parser.parse_args()
    print(f"--seed {options.seed}", flush=True)
    borough = options.borough.resolve()
    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(temporary, "data")
        with dev(borough, directory, options.engine, ["--restart", "--shards", "4"]) as url:
            return 0 if asyncio.run(check(options, Store(borough, url), directory)) else 1


if __name__ == "__main__":
    sys.exit(main())
