"""Plays the scenes of crates/testing/e2e/tests/agents with a copy, in a child of its creator."""

import os
import sys
from base64 import b64encode
from pathlib import Path

import stentor

PREFIX = b"/task/17/"

file = Path(sys.argv[1])
copy = stentor.Client.from_env().copy(prefix=PREFIX, decode=b64encode)
if os.fork() != 0:
    sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))

changes = copy.changes()
values = dict(copy) if copy.status.revision else {}
while not copy.status.ended:
    if values:
        lines = [b64encode(key.removeprefix(PREFIX)) + b" " + values[key] + b"\n" for key in values]
        file.with_suffix(".new").write_bytes(b"".join(lines))
        file.with_suffix(".new").replace(file)

    try:
        for key in next(changes):
            values[key] = copy.get(key)
            if values[key] is None:
                del values[key]
    except stentor.Error as error:
        print(error, flush=True)
sys.exit("the copy has ended")
