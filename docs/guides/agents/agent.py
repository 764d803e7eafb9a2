"""Keeps a file in DIR/tasks for each key below /task/17/. Usage: python3 agent.py ENDPOINTS DIR"""
import base64, http.client, itertools, json, pathlib, re, sys, time, urllib.request

tasks, saved = pathlib.Path(sys.argv[2], "tasks"), pathlib.Path(sys.argv[2], "position")
tasks.mkdir(parents=True, exist_ok=True)

def save(position):
    saved.with_suffix(".new").write_text(position)
    saved.with_suffix(".new").replace(saved)

def stop(task):
    task.unlink(missing_ok=True)
    print("stop", task.name)

def events():
    for endpoint in itertools.cycle(sys.argv[1].split(",")):
        url = f"{endpoint}/watch?prefix=/task/17/&position={saved.read_text() if saved.exists() else ''}"
        try:
            with urllib.request.urlopen(url, timeout=25) as lines:  # Heartbeats come every 10 s.
                fields = {}
                for line in lines:
                    name, _, fields[name] = line.rstrip(b"\n").partition(b": ")
                    if line == b"\n":
                        yield fields[b"event"].decode(), json.loads(fields[b"data"]), fields.get(b"id")
        except (OSError, http.client.HTTPException) as error:
            if getattr(error, "code", None) in (400, 401, 403, 409):  # These need an operator.
                sys.exit(error.read().decode())
            print(endpoint, error, file=sys.stderr)
        time.sleep(1)

stale = set()
for event, data, position in events():
    name = re.fullmatch(r"/task/17/([\w-]{1,255})", data.get("key", ""), re.ASCII)  # Others could leave the directory.
    if event in ("reset", "checkpoint"):
        save(data["position"])
    if event == "reset":
        stale = set(tasks.iterdir())
    elif event == "put" and name:
        (tasks / name[1]).write_bytes(data["value"].encode() if "value" in data else base64.b64decode(data["value_base64"]))
        stale.discard(tasks / name[1])
        print("start", name[1])
    elif event == "delete" and name:
        stop(tasks / name[1])
    elif event == "synced":
        while stale:
            stop(stale.pop())
        save(position.decode())
    elif event in ("gap", "error"):
        print(event, data, file=sys.stderr)
