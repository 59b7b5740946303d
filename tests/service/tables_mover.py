"""Runs the mover of examples/tables with small pages and with traps. `--unfenced` removes its fencing.

The first mover that finds the file `trap-STEP` during a move renames it to `trapped-PID`, writes the slots into it,
and suspends itself before that step.
"""

import json
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

import database
import mover
from tables import STEPS

PAGE_ROWS = 10


class Traps:
    def __init__(self):
        self.lease = None

    def reach(self, step):
        if self.lease:
            with suppress(FileNotFoundError):
                file = Path(f"trap-{step}").rename(f"trapped-{os.getpid()}")
                file.write_text(json.dumps(self.lease.slots))
                signal.raise_signal(signal.SIGSTOP)

    def wrap_step(self, step):
        def run(*arguments):
            self.reach(step.__name__)
            return step(*arguments)

        return run

    def wrap_move(self, move):
        def run(lease):
            self.lease = lease
            try:
                move(lease)
                self.reach("done")
            finally:
                self.lease = None

        return run


def main():
    database.PAGE_ROWS = PAGE_ROWS
    if "--unfenced" in sys.argv:
        database.Database.fenced = lambda self, slots, fence: self.connection.transaction()
    traps = Traps()
    for step in STEPS[:-1]:
        setattr(database.Database, step, traps.wrap_step(getattr(database.Database, step)))
    mover.move_slots = traps.wrap_move(mover.move_slots)
    mover.main()


if __name__ == "__main__":
    main()
