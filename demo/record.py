"""Usage: record.py COMMAND

Types a command into a shell on a pseudo-terminal, answers its question with yes, and prints the session in the
asciicast format (https://docs.asciinema.org/manual/asciicast/v2/). Fails if the command fails.
"""

import json
import os
import sys
import time

import pexpect

COLUMNS = 96
ROWS = 28
# Each event becomes a frame of the SVG, so fewer events keep the file small.
FRAME_SECONDS = 0.25
READING_SECONDS = 5
PROMPT = r"\$ $"


class Recording:
    """A file-like object that collects what it receives as timed output events."""

    def __init__(self):
        self.started = time.monotonic()
        self.events = []

    def write(self, text):
        seconds = round(time.monotonic() - self.started, 2)
        if self.events and seconds - self.events[-1][0] < FRAME_SECONDS:
            self.events[-1][2] += text
        else:
            self.events.append([seconds, "o", text])

    def flush(self):
        pass


def main():
    env = os.environ | {"PS1": "$ ", "TERM": "xterm-256color", "LC_ALL": "C.UTF-8", "NO_COLOR": ""}
    shell = pexpect.spawn("sh", ["-e"], env=env, dimensions=(ROWS, COLUMNS), encoding="utf-8", timeout=120)
    recording = shell.logfile_read = Recording()
    shell.expect(PROMPT)
    shell.sendline(sys.argv[1])
    shell.expect_exact("[y/N] ")
    time.sleep(READING_SECONDS)
    shell.sendline("y")
    # With -e, the shell exits instead of prompting if the command fails.
    shell.expect(PROMPT)
    time.sleep(READING_SECONDS)
    recording.write("")
    shell.close()
    for line in [{"version": 2, "width": COLUMNS, "height": ROWS}, *recording.events]:
        print(json.dumps(line))


if __name__ == "__main__":
    main()
