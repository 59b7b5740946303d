#!/usr/bin/env python3
"""Changes an example at random under load and faults, and checks that no acknowledged write is lost or doubled.

The only exception is what a failed worker has not saved. A seed fixes the random draws, but not the timing.
`fleet` is `workers` with the conformance programs of all SDKs as its workers.
The logs of a failed seed stay in target/service.
"""

import argparse
import random
import shutil
import sys
import time
import traceback
from concurrent.futures import ProcessPoolExecutor
from functools import partial

import tables_seed
import workers_seed
from deployment import ROOT
from mixed_fleet import Fleet


def run_fleet(proxy, directory, seed, is_fenced):
    return workers_seed.run(directory, seed, is_fenced, partial(Fleet, rng=random.Random(seed), proxy=proxy))


EXAMPLES = {
    "tables": tables_seed.run,
    "workers": workers_seed.run,
    "fleet": partial(run_fleet, None),
    "fleet-haproxy": partial(run_fleet, "haproxy"),
    "fleet-nginx": partial(run_fleet, "nginx"),
}


def run_seed(example, seed, is_fenced):
    directory = ROOT / "target/service" / f"{example}-{seed}"
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    started = time.monotonic()
    try:
        events = EXAMPLES[example](directory, seed, is_fenced)
    except Exception:
        print(f"FAILED seed {seed}; see {directory}\n{traceback.format_exc()}", flush=True)
        return False
    counts = ", ".join(f"{count} {event}" for event, count in sorted(events.items()))
    print(f"passed seed {seed} in {time.monotonic() - started:.0f} s: {counts}", flush=True)
    shutil.rmtree(directory)
    return True


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("example", choices=EXAMPLES)
    parser.add_argument("seeds", type=int, nargs="+")
    parser.add_argument("--jobs", type=int, default=2)
    parser.add_argument("--unfenced", action="store_true", help="remove the fencing, so that the seeds fail")
    options = parser.parse_args()
    with ProcessPoolExecutor(options.jobs) as pool:
        results = list(pool.map(partial(run_seed, options.example, is_fenced=not options.unfenced), options.seeds))
    print(f"{sum(results)} of {len(results)} seeds passed")
    return not all(results)


if __name__ == "__main__":
    sys.exit(main())
