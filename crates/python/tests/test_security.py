import pytest
import stentor
from harness import TIMEOUT, Server, stentorctl
from stentor import Client, Tls


def test_certificates(each_program, tmp_path, monkeypatch):
    stentorctl("cert", "ca", "--members=m1=127.0.0.1", "--clients=app", cwd=tmp_path)
    member = tmp_path / "certs/m1"
    app = tmp_path / "certs/app"
    flags = [
        f"--cert-file={member}/tls.crt",
        f"--key-file={member}/tls.key",
        f"--trusted-ca-file={member}/ca.crt",
        "--client-cert-auth",
    ]

    with Server(each_program, tmp_path, *flags, tls=Tls(cert_dir=app)) as server:
        files = Tls(ca=app / "ca.crt", cert=app / "tls.crt", key=str(app / "tls.key"))
        Client(server.endpoint, tls=files).put("key", "secret")

        monkeypatch.setenv("ETCDCTL_ENDPOINTS", server.endpoint)
        monkeypatch.setenv("ETCDCTL_CERT_DIR", str(app))
        assert Client.from_env().get("key").value == b"secret"

        with pytest.raises(stentor.TlsError):
            Client(f"https://{server.endpoint}").get("key")
        with pytest.raises(stentor.TlsError):
            Client(server.endpoint, tls=Tls(cert_dir=app, server_name="other")).get("key")


def test_passwords(each_program, tmp_path, monkeypatch):
    with Server(each_program, tmp_path, "--bcrypt-cost=4") as server:
        server.ctl("user", "add", "root:s3cret")
        server.ctl("user", "add", "guest:guest")
        server.ctl("auth", "enable")

        root = Client(server.endpoint, user="root", password="s3cret", timeout=TIMEOUT)
        root.put("key", "")
        assert "s3cret" not in repr(root)
        with pytest.raises(stentor.Unauthenticated):
            Client(server.endpoint, user="root", password="wrong").get("key")

        monkeypatch.setenv("ETCDCTL_ENDPOINTS", server.endpoint)
        monkeypatch.setenv("ETCDCTL_USER", "guest:guest")
        updates = Client.from_env().follow("key")
        with pytest.raises(stentor.PermissionDenied):
            next(updates)
        assert not updates.status.ended
