"""Keeps a file in DIR/tasks for each key below /task/17/, whenever it is killed or cut off.

Usage: python agent.py DIR

It reads stentorctl's variables. To survive power failures too, sync the files of the tasks before
saving the position.
"""

import logging
import os
import re
import sys
from pathlib import Path

import stentor

PREFIX = b"/task/17/"

# The longest name of a file that common file systems allow.
MAX_NAME_BYTES = 255


def file_name(key: bytes) -> str | None:
    """Returns the key without the prefix, with %XX for each byte that isn't safe in a name."""
    rest = key.removeprefix(PREFIX)
    name = re.sub(rb"^\.|[^\w.-]", lambda unsafe: b"%%%02X" % ord(unsafe[0]), rest).decode()
    if not 0 < len(name) <= MAX_NAME_BYTES:
        logging.warning("skipping %.100r: its name is empty or too long for a file", key)
        return None
    return name


class Agent:
    def __init__(self, directory: Path) -> None:
        self.position = directory / "position"
        self.tasks = directory / "tasks"
        self.tasks.mkdir(parents=True, exist_ok=True)
        # During a reset, the running tasks that haven't been listed yet.
        self.stale: set[str] = set()

    def run(self, client: stentor.Client) -> None:
        saved = self.position.read_text() if self.position.exists() else None
        updates = client.follow(prefix=PREFIX, resume=saved)

        # The stream keeps trying after an error that an operator can fix, like a lost permission.
        while not updates.status.ended:
            try:
                self.handle(next(updates))
            except stentor.Error as error:
                logging.error("%s", error)
            else:
                if checkpoint := updates.checkpoint:
                    self.save(checkpoint)

    def handle(self, update: stentor.Update) -> None:
        match update:
            case stentor.Put(key, value) if name := file_name(key):
                self.stale.discard(name)
                self.start(name, value)
            case stentor.Delete(key) if name := file_name(key):
                self.stop(name)
            case stentor.Reset(position):
                self.save(position)
                self.stale = set(os.listdir(self.tasks))
            case stentor.Synced(position):
                while self.stale:
                    self.stop(self.stale.pop())
                self.save(position)

    def start(self, name: str, value: bytes) -> None:
        (self.tasks / name).write_bytes(value)
        print("start", name, flush=True)

    def stop(self, name: str) -> None:
        """Stops a task. After a crash or a gap, it may not be running."""
        if (self.tasks / name).exists():
            (self.tasks / name).unlink()
            print("stop", name, flush=True)

    def save(self, position: str) -> None:
        """Replaces the position atomically."""
        new = self.position.with_suffix(".new")
        new.write_text(position)
        new.replace(self.position)


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit("usage: agent.py DIR")
    logging.basicConfig(level=logging.INFO)
    # Only the agent's user may read its state. Even the position is confidential.
    os.umask(0o077)

    with stentor.Client.from_env() as client:
        Agent(Path(sys.argv[1])).run(client)
    sys.exit("the tasks can't be followed any more")


if __name__ == "__main__":
    main()
