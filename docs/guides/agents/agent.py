"""Keeps a file in DIR/tasks for each key below /task/17/. It reads stentorctl's variables. Usage: python3 agent.py DIR"""
import base64, http.client, itertools, json, os, pathlib, random, re, ssl, sys, time, urllib.error, urllib.request

PREFIX = "/task/17/"

def setting(name):
    return os.environ.get(f"ETCDCTL_{name}", "")

def tls_file(name, file):
    return setting(name) or (f"{setting('CERT_DIR')}/{file}" if setting("CERT_DIR") else None)

ENDPOINTS = list(dict.fromkeys((setting("ENDPOINTS") or "127.0.0.1:2379").replace(",", " ").split()))
CA, CERT, KEY = tls_file("CACERT", "ca.crt"), tls_file("CERT", "tls.crt"), tls_file("KEY", "tls.key")
USES_TLS = CA or CERT or "https://" in setting("ENDPOINTS") or setting("INSECURE_TRANSPORT").lower() in ("false", "f", "0")

class Refusal(Exception):
    """An error from Stentor. Its JSON has a `code`, a `message`, and perhaps a `successor` or `own_cluster`."""
    def __init__(self, data):
        super().__init__(data.get("message"))
        self.code, self.successor, self.own_cluster = data.get("code"), data.get("successor"), data.get("own_cluster")

def request(endpoint, path, headers, body=None):
    url = endpoint if "://" in endpoint else ("https://" if USES_TLS else "http://") + endpoint
    tls = ssl.create_default_context(cafile=CA) if USES_TLS else None  # The files may have been renewed.
    if CERT:
        tls.load_cert_chain(CERT, KEY)

    try:  # Heartbeats come every 10 s, so a connection that is silent for 25 s is dead.
        return urllib.request.urlopen(urllib.request.Request(url.rstrip("/") + path, body, headers), timeout=25, context=tls)
    except urllib.error.HTTPError as error:
        if error.headers.get_content_type() == "application/json":
            raise Refusal(json.load(error))
        raise

def log_in(endpoint):
    """Returns the headers that name the user. A stream outlives its token, so each stream gets a new one."""
    name, password, token = setting("USER"), setting("PASSWORD"), setting("AUTH_JWT_TOKEN")
    if name and not token:
        if not password:
            name, _, password = name.partition(":")
        login = json.dumps({"name": name, "password": password}).encode()
        try:
            with request(endpoint, "/v3/auth/authenticate", {}, login) as response:
                token = json.load(response)["token"]
        except Refusal as refusal:
            if refusal.code == 3:  # The password is refused. Go on with an invalid token, to learn by which cluster.
                print(f"{endpoint}: {refusal}", file=sys.stderr)
                token = "refused"
            elif refusal.code != 9:  # This code means that authentication isn't turned on yet.
                raise
    return {"Authorization": token} if token else {}

def events(endpoint, position, successor):
    """Yields the name and the data of the events of one connection, except heartbeats. Always ends with an exception."""
    headers = {"Last-Event-ID": position, **log_in(endpoint)}  # Proxies would log a position in the URL.
    with request(endpoint, f"/watch?prefix={PREFIX}&encoding=base64&successor={successor}", headers) as lines:
        fields = {}
        for line in lines:
            if line != b"\n":
                name, _, value = line.decode().rstrip("\n").partition(": ")
                fields[name] = value
                continue

            event, data = fields["event"], json.loads(fields["data"])
            if event == "error":
                raise Refusal(data)
            if event == "synced":
                data["position"] = fields["id"]
            if event != "heartbeat":
                yield event, data
    raise ConnectionError("the stream has ended")

def updates(position):
    """Yields events forever. No refusal ends this: a permission can come back, and an endpoint can lead to another cluster."""
    offers = {}  # For each endpoint that has failed since the last event, the related cluster that it leads to, or None.
    copies = set()  # The clusters that have served beside ours.
    successor = ""  # The cluster that may replace ours.
    for endpoint in itertools.cycle(ENDPOINTS):
        try:
            for event, data in events(endpoint, position, successor):
                if not (successor and data.get("cause") == "history_reset"):
                    copies.update(offers.values())
                offers, successor = {}, ""
                # A continuation resumes a reset. It is never saved, since it needs the stale tasks in memory.
                position = data.get("position") or data.get("continuation") or position
                yield event, data
        except (Refusal, OSError, http.client.HTTPException, json.JSONDecodeError, KeyError) as error:
            print(f"{endpoint}: {error}", file=sys.stderr)
            offered = getattr(error, "successor", None)
            if getattr(error, "own_cluster", False):  # Our cluster serves, although it refuses us.
                copies.update(offers.values())
                offers, successor = {}, ""
                time.sleep(1)
                continue

        if not offers:
            lost_at = time.monotonic()
        offers[endpoint] = offered
        is_candidate = offered and offered not in copies and len(offers) == len(ENDPOINTS)
        has_majority = list(offers.values()).count(offered) > len(ENDPOINTS) / 2
        if is_candidate and time.monotonic() - lost_at >= (3 if has_majority else 60):
            successor = offered
        elif successor not in offers.values():
            successor = ""
        time.sleep(random.uniform(0.2, 1))  # The agents of a fleet shouldn't all reconnect at once.

def file_of(key):
    """Returns the file of a task. Its name is encoded, so that it can't lead out of the directory."""
    name = re.sub(rb"^\.|[^\w.-]", lambda byte: b"%%%02X" % ord(byte[0]), key[len(PREFIX):])
    if 1 <= len(name) <= 255:
        return tasks / name.decode()
    print(f"skipping {key[:100]}: the name of a file must have 1 to 255 bytes", file=sys.stderr)

def save(position):
    saved.with_suffix(".new").write_text(position)
    saved.with_suffix(".new").replace(saved)

def stop(task):
    task.unlink(missing_ok=True)
    print("stop", task.name)

if len(sys.argv) != 2:
    sys.exit(__doc__)
for file in filter(None, (CA, CERT, KEY)):
    open(file).close()  # The module ssl wouldn't say which file it can't read.

os.umask(0o077)  # The state is as confidential as the keys.
tasks, saved = pathlib.Path(sys.argv[1], "tasks"), pathlib.Path(sys.argv[1], "position")
tasks.mkdir(parents=True, exist_ok=True)

stale = set()  # During a reset, the running tasks that haven't been listed yet.
for event, data in updates(saved.read_text().strip() if saved.exists() else ""):
    task = file_of(base64.b64decode(data["key"])) if "key" in data else None
    if event == "reset":
        stale = set(tasks.iterdir())
    elif event == "put" and task:
        task.write_bytes(base64.b64decode(data["value"]))
        print("start", task.name)
    elif event == "delete" and task:
        stop(task)
    elif event == "gap":
        print(f"only the net changes after revision {data['after']} follow", file=sys.stderr)
    elif event == "synced":
        while stale:
            stop(stale.pop())

    stale.discard(task)
    if "position" in data:
        save(data["position"])
