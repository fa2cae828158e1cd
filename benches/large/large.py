"""Takes one node through its life with far more data than memory, and compares it with a tenth of that data.

The documents do not compress, and each shard has one replica. The run does all steps with a tenth of the data first,
and then prints each figure beside that of the smaller run. A missed aim is only printed, but a wrong result fails.

  load       imports two collections of equal size
  read       sends uniform GETs while it evicts the node's files from the page cache
  overwrite  imports the first collection again
  expire     adds a twentieth to the data, all of which expires at once
  index      indexes the first collection
  kill       kills the node right after writes, and starts it with a cold page cache
  split      splits the largest shard
  backup     takes a full backup
  delete     deletes a tenth of the first collection by id, and the second as a whole
  restore    restores the backup into a new cluster, which replaces the old one
  join       adds a node, which takes half of the shards
  export     compares every byte of every document

Every step ends with a check of the collections' sizes and of a sample of documents. Except during the restore, another
client writes up to 50 small documents a second, to find stalls and lost writes.

A cgroup limits each node's memory, including its page cache. That needs root, and with cgroup v2 also systemd.
Without the limit, the run says so, and evicts the node's files from the page cache every second.
"""

import argparse
import shutil
import sys

import documents
import options
from documents import Collection
from figures import Figures, row
from nodes import Cluster, Failure
from steps import STEPS, Data, Steps

SIZE_MIN = 20_000_000_000
# A node's buffers need most of this, however little data it has.
MEMORY_MIN = 1_000_000_000
# Free space for each byte of documents: the engine's files after overwrites, a split and a backup.
ROOM = {"fjall": 3, "sled": 8}


def parse() -> argparse.Namespace:
    parser = options.parser(__doc__, "target/large")
    add = parser.add_argument
    add("--size", type=options.size, help="of the documents, such as 60MB (default: all that fits, at least 20GB)")
    add("--document-bytes", type=int, default=4000, help="default: 4000")
    add("--memory", type=options.size, help="of each node (default: a twentieth of the size, at least 1GB)")
    add("--seconds", type=float, default=30, help="of cold reads (default: 30)")
    add("--steps", type=lambda text: text.split(","), default=STEPS, help=f"default: {','.join(STEPS)}")
    add("--keep", action="store_true", help="keep the data; a run with the same size and engine continues with it")
    args = parser.parse_args()
    if unknown := set(args.steps) - set(STEPS):
        parser.error(f"unknown steps: {', '.join(sorted(unknown))}")
    if not documents.BYTES_MIN <= args.document_bytes <= documents.BYTES_MAX:
        parser.error(f"--document-bytes must be {documents.BYTES_MIN} to {documents.BYTES_MAX}")
    args.dir = args.dir.resolve()
    args.dir.mkdir(parents=True, exist_ok=True)
    if args.size is None:
        args.size = shutil.disk_usage(args.dir).free // ROOM[args.engine] // 10**9 * 10**9
        if args.size < SIZE_MIN:
            parser.error(f"20GB need {20 * ROOM[args.engine]} GB free in {args.dir}; choose another --dir or --size")
    if args.size < 2000 * args.document_bytes:
        parser.error("--size must be at least 2,000 documents")
    args.memory = args.memory or max(args.size // 20, MEMORY_MIN)
    return args


def run(args: argparse.Namespace, size: int, figures: Figures) -> list[str]:
    """Returns the failures. Later steps still run after one, because a second attempt may take an hour."""
    name = f"{args.engine}-{size / 1e6:g}MB-{args.document_bytes}"
    directory, failures = args.dir / name, []
    model, half = directory / "data.json", size // 2 // args.document_bytes
    loaded = model.exists()
    if loaded:
        data = Data.open(model)
    else:
        shutil.rmtree(directory, ignore_errors=True)
        data = Data(Collection("kept", args.document_bytes, half), Collection("dropped", args.document_bytes, half))
    # What `auto` chooses with a twentieth of the data as memory.
    cache = str(max(size // 160, 8 << 20))
    settings = {"engine": args.engine, "cache-bytes": cache, "engine-cache-bytes": cache}
    # Both nodes share the cores, so moves would otherwise slow down to make way for each other.
    settings |= {"limits.snapshots-give-way": "false", "placement.rebalance": "false", "placement.keep-replaced": "5s"}
    settings |= args.set
    cluster = Cluster(args.binary, directory / "nodes", args.dir / "logs" / name, settings, args.memory)
    steps = Steps(cluster, directory, data, figures, args.seconds)
    print(f"\n{size / 1e6:,g} MB on {args.engine}, {args.memory / 1e6:,g} MB of memory, logs in {cluster.logs}")
    if figures.earlier:
        print(row("", "a tenth", "full size", "ratio"))
    try:
        cluster.start()
        for step in ([] if loaded else ["load"]) + [step for step in args.steps if step != "load"]:
            try:
                steps.run(step)
            except (Failure, OSError) as failure:
                failures.append(f"{step} at {size / 1e6:,g} MB FAILED: {failure}")
                print(failures[-1], flush=True)
                if step == "load" or not cluster.url or any(node.process.poll() is not None for node in cluster.nodes):
                    break
            steps.data.save(model)
    except Failure as failure:
        failures.append(f"the start at {size / 1e6:,g} MB FAILED: {failure}")
    finally:
        cluster.stop()
        if not args.keep:
            shutil.rmtree(directory, ignore_errors=True)
    return failures


def main() -> int:
    args, tenth = parse(), Figures()
    failures = run(args, args.size // 10, tenth)
    full = Figures(earlier=tenth.values)
    failures += run(args, args.size, full)
    print("\n" + row("Aims", "a tenth", "full size", "ratio"), *map(full.line, full.aims), *failures, sep="\n")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
