"""Stands in for the scheduler, the kubelet, the volumes and DNS in helm.sh.

Runs the first container of each pod as a process, with a new address each time,
and a root that has only the programs, their libraries and the volumes.
"""

import base64
import itertools
import json
import os
import re
import shlex
import shutil
import subprocess
import threading
import time
import urllib.error
import urllib.request
from pathlib import Path

API = "http://127.0.0.1:8001/api/v1"
IMAGE_VARIABLES = {"PATH": "/usr/bin", "ETCD_DATA_DIR": "/var/lib/stentor/data"}
DNS_DELAY = 1
# A user namespace of an unprivileged user has no other users.
HAS_USERS = int(Path("/proc/self/uid_map").read_text().split()[2]) > 1


def run(*command):
    subprocess.run([str(word) for word in command], check=True)


def api(path, method="GET", body=None):
    kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
    request = urllib.request.Request(API + path, body and json.dumps(body).encode(), {"Content-Type": kind}, method=method)
    try:
        return json.load(urllib.request.urlopen(request))
    except urllib.error.HTTPError as error:
        if error.code not in (404, 409):
            raise


class Pod(threading.Thread):
    numbers = itertools.count(2)

    def __init__(self, pod):
        super().__init__(daemon=True)
        self.number, self.meta, self.spec = next(self.numbers), pod["metadata"], pod["spec"]
        self.address = f"10.0.{self.number // 256}.{self.number % 256}"
        self.namespace = f"/namespaces/{self.meta['namespace']}"
        self.path = f"{self.namespace}/pods/{self.meta['name']}"
        self.container = self.spec["containers"][0]
        self.root = Path(f"roots/{self.number}").absolute()
        self.deleted, self.ready, self.started = threading.Event(), False, float("inf")

    def bind(self, source, target, *options):
        target = self.root / target.lstrip("/")
        target.parent.mkdir(parents=True, exist_ok=True)
        target.mkdir(exist_ok=True) if Path(source).is_dir() else target.touch()
        run("mount", "--rbind", *options, source, target)

    def secret(self, name):
        return {key: base64.b64decode(data) for key, data in api(f"{self.namespace}/secrets/{name}")["data"].items()}

    def volumes(self):
        """Returns the directory of each volume, or None if one is missing. Updates the secrets."""
        found = {}
        for volume in self.spec.get("volumes", []):
            secret = volume.get("secret")
            claim = volume.get("persistentVolumeClaim")
            if "emptyDir" in volume:
                source = {"metadata": {}}
            elif secret:
                source = api(f"{self.namespace}/secrets/{secret['secretName']}")
            else:
                source = api(f"{self.namespace}/persistentvolumeclaims/{claim['claimName']}")
            if not source or "deletionTimestamp" in source["metadata"]:
                return None
            name = source["metadata"]["uid"] if claim else f"{self.number}-{volume['name']}"
            directory = found[volume["name"]] = Path("volumes", name)
            if not directory.exists():
                directory.mkdir(parents=True)
                self.share(directory, 0o2775)
            for key, data in source.get("data", {}).items():
                (directory / "new").write_bytes(base64.b64decode(data))
                self.share(directory / "new", secret["defaultMode"])
                (directory / "new").rename(directory / key)
        return found

    def share(self, path, mode):
        os.chown(path, 0, self.spec["securityContext"]["fsGroup"] if HAS_USERS else 0)
        path.chmod(mode)

    def prepare(self, volumes):
        """Returns the command line. pods/NAME runs other commands in the container."""
        name, link = f"pod{self.number}", f"veth{self.number}"
        run("ip", "netns", "add", name)
        run("ip", "link", "add", link, "master", "pods", "up", "type", "veth", "peer", "eth0", "netns", name)
        for command in [f"address add {self.address}/16 dev eth0", "link set eth0 up", "link set lo up"]:
            run("ip", "-n", name, *command.split())
        for path in filter(os.path.exists, ["/lib", "/lib64", "/usr/lib", "/proc", "/dev/null", "/etc/hosts"]):
            self.bind(path, path)
        for program in ["stentor", "stentorctl"]:
            self.bind(shutil.which(program), f"/usr/bin/{program}")
        for mount in self.container.get("volumeMounts", []):
            self.bind(volumes[mount["name"]], mount["mountPath"])

        variables = {}
        for variable in self.container.get("env", []):
            match variable.get("valueFrom"):
                case {"fieldRef": {"fieldPath": "metadata.name"}}:
                    variables[variable["name"]] = self.meta["name"]
                case {"secretKeyRef": {"name": secret, "key": key}}:
                    variables[variable["name"]] = self.secret(secret)[key].decode()
                case None:
                    variables[variable["name"]] = variable.get("value", "")
        ids = self.spec["securityContext"]
        user = [f"--setuid={ids['runAsUser']}", f"--setgid={ids['runAsGroup']}"] if HAS_USERS else []
        enter = ["env", "-i", *(f"{key}={value}" for key, value in (IMAGE_VARIABLES | variables).items())]
        enter += ["nsenter", f"--net=/run/netns/{name}", "unshare", f"--root={self.root}", *user]
        script = Path("pods", self.meta["name"])
        script.write_text(f'exec {shlex.join(enter)} "$@"\n')
        return [*enter, "stentor", *(re.sub(r"\$\((\w+)\)", lambda m: variables[m[1]], arg) for arg in self.container["args"])]

    def passes(self, probe):
        get = self.container[probe]["httpGet"]
        port = next(port["containerPort"] for port in self.container["ports"] if port["name"] == get["port"])
        try:
            return bool(urllib.request.urlopen(f"http://{self.address}:{port}{get['path']}", timeout=2))
        except OSError:
            return False

    def report(self, ready):
        self.ready, now = ready, time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        condition = {"type": "Ready", "status": str(ready), "lastTransitionTime": now}
        api(f"{self.path}/status", "PATCH", {"status": {"phase": "Running", "conditions": [condition]}})

    def run(self):
        while (volumes := self.volumes()) is None:
            if self.deleted.wait(0.5):
                return
        identity = {"name": self.meta["name"], "uid": self.meta["uid"]}
        if not api(f"{self.path}/binding", "POST", {"metadata": identity, "target": {"name": "node"}}):
            return  # It was deleted meanwhile.
        command, process = self.prepare(volumes), None
        self.report(False)
        self.started = time.monotonic()
        with open(f"{self.meta['namespace']}.{self.meta['name']}.log", "ab") as log:
            if self.spec["restartPolicy"] == "Never":
                process = subprocess.Popen(command, stdout=log, stderr=log)
                api(f"{self.path}/status", "PATCH", {"status": {"phase": "Failed" if process.wait() else "Succeeded"}})
                self.deleted.wait()
            while not process or not self.deleted.wait(0.5):
                if not process or process.poll() is not None:
                    process = subprocess.Popen(command, stdout=log, stderr=log)
                self.volumes()
                if (ready := all(map(self.passes, ["startupProbe", "livenessProbe", "readinessProbe"]))) != self.ready:
                    self.report(ready)
        self.ready = False
        process.terminate()
        process.wait(self.spec["terminationGracePeriodSeconds"])
        Path("pods", self.meta["name"]).unlink()
        run("ip", "link", "delete", f"veth{self.number}")
        api(self.path, "DELETE", {"gracePeriodSeconds": 0, "preconditions": {"uid": self.meta["uid"]}})


def resolve(pods):
    """Returns the address of each host name. The name of a deleted pod keeps its address until the next one is known."""
    hosts = {}
    for service in api("/services")["items"]:
        meta, spec = service["metadata"], service["spec"]
        name = f"{meta['name']}.{meta['namespace']}.svc"
        for pod in pods:
            is_selected = "selector" in spec and spec["selector"].items() <= pod.meta["labels"].items()
            is_known = pod.started + DNS_DELAY < time.monotonic()
            if is_selected and is_known and (pod.ready or spec.get("publishNotReadyAddresses")):
                hosts[name] = pod.address
                if spec["clusterIP"] == "None" and pod.spec.get("subdomain") == meta["name"]:
                    hosts[f"{pod.spec['hostname']}.{name}"] = pod.address
    return hosts


def main():
    Path("pods").mkdir()
    pods, written = {}, None
    while True:
        current = {pod["metadata"]["uid"]: pod for pod in api("/pods")["items"]}
        for uid in current.keys() - pods.keys():
            pods[uid] = Pod(current[uid])
            pods[uid].start()
        for uid, pod in pods.items():
            if uid not in current or "deletionTimestamp" in current[uid]["metadata"]:
                pod.deleted.set()
        if (hosts := {"localhost": "127.0.0.1"} | resolve(pods.values())) != written:
            Path("/etc/hosts").write_text("".join(f"{address} {name}\n" for name, address in hosts.items()))
            written = hosts
        time.sleep(0.2)


main()
