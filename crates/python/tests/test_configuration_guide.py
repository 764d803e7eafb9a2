"""Runs docs/guides/configuration.md on a cluster with TLS and users."""

import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from harness import ETCDS, STENTOR, TIMEOUT, Server, free_address, stentorctl, wait_until
from stentor import Tls

REPOSITORY = Path(__file__).parents[3]
GUIDE = REPOSITORY / "docs/guides/configuration.md"


def commands_of(guide):
    """Yields each command with its output."""
    for block in re.findall(r"(?s)```console\n(.*?)```", guide):
        yield from re.findall(r"(?m)^\$ ((?:.*\\\n)*.*)\n((?:[^$].*\n)*)", block)


def matches(shown, expected):
    return re.fullmatch(re.escape(expected).replace(re.escape("...\n"), "(?s:.*)"), shown)


def secured_server(program, directory):
    stentorctl("cert", "ca", "--members=m1=127.0.0.1", "--clients=root,deploy,shop", cwd=directory)
    member = directory / "certs/m1"
    flags = [
        f"--cert-file={member}/tls.crt",
        f"--key-file={member}/tls.key",
        f"--trusted-ca-file={member}/ca.crt",
        "--client-cert-auth",
    ]
    return Server(program, directory, *flags, tls=Tls(cert_dir=directory / "certs/root"))


def add_users(server, directory):
    root = f"--cert-dir={directory}/certs/root"
    for user, access in [("deploy", "readwrite"), ("shop", "read")]:
        server.ctl(root, "user", "add", user, "--no-password")
        server.ctl(root, "role", "add", user)
        server.ctl(root, "role", "grant-permission", user, access, "/shop/", "--prefix")
        server.ctl(root, "user", "grant-role", user, user)
    server.ctl(root, "user", "add", "root", "--no-password")
    server.ctl(root, "auth", "enable")


def copy_files(directory):
    """Copies the guide's folder with free ports. Returns the copy, and the guide's text for it."""
    addresses = {f"127.0.0.1:{port}": free_address() for port in (8080, 8081, 8082)}

    def with_free_ports(file):
        return re.sub(r"127\.0\.0\.1:808\d", lambda found: addresses[found[0]], file.read_text())

    folder = directory / "docs/guides/configuration"
    shutil.copytree(
        GUIDE.with_suffix(""),
        folder,
        copy_function=lambda source, copy: Path(copy).write_text(with_free_ports(Path(source))),
    )
    (directory / "go").symlink_to(REPOSITORY / "go")
    return folder, with_free_ports(GUIDE)


class Terminal(ExitStack):
    """Runs commands, each as the user with the fewest permissions that the guide allows."""

    def __init__(self, folder, server, certificates):
        super().__init__()
        self.folder = folder
        self.certificates = certificates

        programs = [
            os.environ["STENTOR_TEST_CTL"],
            os.environ["STENTOR_TEST_NGINX"],
            sys.executable,
        ]
        path = [str(Path(program).parent) for program in programs] + [os.environ["PATH"]]
        self.variables = os.environ | {
            "PATH": os.pathsep.join(path),
            "ETCDCTL_ENDPOINTS": server.endpoint,
            "ETCDCTL_COMMAND_TIMEOUT": f"{TIMEOUT}s",
            "NO_PROXY": "127.0.0.1",
            # With these, Go reuses what `cargo xtask peers` has compiled.
            "CGO_ENABLED": "0",
            "GOFLAGS": "-trimpath -buildvcs=false",
        }

    def options(self, command):
        user = "deploy" if re.match("stentorctl (apply|undo)", command) else "shop"
        variables = self.variables | {"ETCDCTL_CERT_DIR": str(self.certificates / user)}
        return {"shell": True, "cwd": self.folder, "env": variables, "stdin": subprocess.DEVNULL}

    def run(self, command):
        options = self.options(command)
        return subprocess.run(
            f"exec 2>&1; {command}", **options, stdout=subprocess.PIPE
        ).stdout.decode()

    def start(self, command):
        process = subprocess.Popen(command, **self.options(command), start_new_session=True)
        self.enter_context(process)
        self.callback(os.killpg, process.pid, signal.SIGKILL)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("variable", [STENTOR, *ETCDS[-1:]])
def test_the_guide_works(variable, tmp_path):
    folder, guide = copy_files(tmp_path)
    guide = re.sub(
        r"(--prune)(\n(?:.*\n)*?)Apply this\? \[y/N\] y\n", r"\1 --yes\2", guide, count=1
    )
    if variable != STENTOR:
        guide = re.sub(
            r"To undo this:\n.*\n", "", guide.partition("If the change was a mistake")[0]
        )
    commands = list(commands_of(guide))
    assert len(commands) >= 13

    server = secured_server(os.environ[variable], tmp_path)
    with server, Terminal(folder, server, tmp_path / "certs") as terminal:
        add_users(server, tmp_path)
        # The first build takes longer than a command may.
        assert terminal.run(f"go -C ../../../go/examples build -o {tmp_path} ./flags") == ""

        for command, expected in commands:
            if command.endswith(" &"):
                terminal.start(command.removesuffix(" &"))
            elif command.startswith("curl"):
                wait_until(lambda: terminal.run(command) == expected)  # noqa: B023
            else:
                shown = terminal.run(command)
                assert matches(shown, expected), f"{command}\n{shown}"
