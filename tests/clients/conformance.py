#!/usr/bin/env python3
"""Checks clients against real controllers, each through the program that clients/conformance/README.md describes.

The logs of a failed case stay in target/conformance.
"""

import argparse
import shutil
import sys
import time
import traceback
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import cache_cases
import worker_cases
from rig import Rig

LOGS = Path(__file__).resolve().parents[2] / "target/conformance"
CASES = {
    name.removeprefix("test_"): case
    for module in (worker_cases, cache_cases)
    for name, case in vars(module).items()
    if name.startswith("test_")
}


def run_case(program, name):
    directory = LOGS / program.name / name
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    started = time.monotonic()
    try:
        with Rig(directory, program) as rig:
            CASES[name](rig)
    except Exception:
        print(f"FAILED {program.name}: {name}; see {directory}\n{traceback.format_exc()}", flush=True)
        return False
    print(f"passed {program.name}: {name} ({time.monotonic() - started:.0f} s)", flush=True)
    shutil.rmtree(directory)
    return True


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", nargs="+", type=lambda text: Path(text).absolute())
    parser.add_argument("-k", default="", metavar="TEXT", help="run only the cases whose names contain TEXT")
    parser.add_argument("--jobs", type=int, default=3, help="cases that run at once (default: %(default)s)")
    options = parser.parse_args()
    runs = [(program, name) for name in CASES if options.k in name for program in options.programs]
    if not runs:
        parser.error(f"no case has {options.k!r} in its name")
    with ProcessPoolExecutor(options.jobs) as pool:
        results = list(pool.map(run_case, *zip(*runs, strict=True)))
    print(f"{sum(results)} of {len(results)} cases passed")
    return not all(results)


if __name__ == "__main__":
    sys.exit(main())
