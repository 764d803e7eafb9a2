//! Encrypted connections between members and with clients.

mod go;
mod loading;
mod members;
mod reloading;

use std::path::{Path, PathBuf};

use stentor_harness::ca::{Authority, Identity};
use stentor_server::config::{self, ServerCommand};
use stentor_transport::tls::{Acceptor, PeerConnector, Revocable, TlsError, TlsListener};
use stentor_transport::tls_config::TlsConfig;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio_rustls::client::TlsStream;

use crate::harness::TestMember;
use crate::harness::tls::client;

/// Address from which connections appear to come.
const HERE: &str = "127.0.0.1";

/// A certificate authority, and the directory for the files of its members.
struct Scene {
    folder: tempfile::TempDir,
    authority: Authority,
}

/// TLS settings of a member, for incoming and outgoing connections.
struct Member {
    acceptor: Acceptor,
    connector: PeerConnector,
}

/// Results of a handshake for the accepting and the connecting side.
type Ends = (Result<(), String>, Result<(), String>);

impl Scene {
    fn new() -> Scene {
        Scene::with(Authority::new())
    }

    fn with(authority: Authority) -> Scene {
        let scene = Scene {
            folder: tempfile::tempdir().unwrap(),
            authority,
        };
        scene.write("ca.crt", &scene.authority.pem);
        scene
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        std::fs::write(self.path(name), content).unwrap();
    }

    /// Returns the flags of a member that has its own certificate and trusts the scene's authority, and further flags.
    fn flags(&self, identity: &Identity, name: &str, more: &[&str]) -> Vec<String> {
        let files = identity.write(self.folder.path(), name);
        let mut flags = vec![
            format!("--peer-cert-file={}", files.certificate.display()),
            format!("--peer-key-file={}", files.key.display()),
            format!("--peer-trusted-ca-file={}", self.path("ca.crt").display()),
        ];
        flags.extend(more.iter().map(ToString::to_string));
        flags
    }

    /// Creates a member with a certificate for the name `a` and the address of this machine.
    fn member(&self, name: &str, more: &[&str]) -> Member {
        let identity = self.authority.sign(name, &["a", HERE]);
        Member::load(&self.flags(&identity, name, more)).unwrap()
    }
}

impl Member {
    fn load(flags: &[String]) -> Result<Member, TlsError> {
        let config = peer_tls(flags);
        Ok(Member {
            acceptor: Acceptor::load(&config)?,
            connector: PeerConnector::load(&config)?,
        })
    }

    /// Connects to another member, with this host in the URL and from this address.
    async fn connect_as(&self, other: &Member, host: &str, from: &str) -> Ends {
        handshake(&other.acceptor, &self.connector, host, from).await
    }

    async fn connect(&self, other: &Member) -> Ends {
        self.connect_as(other, "a", HERE).await
    }
}

/// Opens an encrypted connection to a member in this process.
pub(crate) async fn encrypted_pipe(server: &TestMember) -> Revocable<TlsStream<DuplexStream>> {
    let scene = Scene::new();
    // Members and clients share the TLS implementation.
    let Member {
        acceptor,
        connector,
    } = scene.member("m", &[]);
    let port = stentor_transport::MemoryPort::default();
    server.serve_clients(TlsListener::new(port.listen(), acceptor));
    connector
        .connect(port.connect().unwrap(), "a")
        .await
        .unwrap()
}

fn peer_tls(flags: &[String]) -> TlsConfig {
    let loaded = config::load(flags.iter().map(Into::into), []);
    let Ok(ServerCommand::Run { config, .. }) = loaded else {
        panic!("{flags:?}: {loaded:?}")
    };
    config.peer_tls.unwrap()
}

/// Performs a handshake followed by a message. Only then does the connecting side know that it is trusted.
async fn handshake(acceptor: &Acceptor, connector: &PeerConnector, host: &str, from: &str) -> Ends {
    let (ours, theirs) = tokio::io::duplex(1 << 16);
    let from = (from.parse::<std::net::IpAddr>().unwrap(), 1).into();

    let accepting = async {
        let mut stream = acceptor
            .accept(theirs, from)
            .await
            .map_err(|error| error.to_string())?;
        stream
            .write_all(b"word")
            .await
            .map_err(|error| error.to_string())?;
        stream.flush().await.map_err(|error| error.to_string())
    };

    let connecting = async {
        let mut stream = connector
            .connect(ours, host)
            .await
            .map_err(|error| error.to_string())?;
        let mut word = [0; 4];
        stream
            .read_exact(&mut word)
            .await
            .map_err(|error| error.to_string())?;
        assert_eq!(&word, b"word");
        Ok(())
    };

    tokio::join!(accepting, connecting)
}

fn flag(name: &str, path: &Path) -> String {
    format!("--{name}={}", path.display())
}

/// Checks that the handshake failed on both sides, and that the accepting side gives this reason.
fn assert_refused_there((there, here): Ends, why: &str) {
    let there = there.unwrap_err();
    assert!(there.contains(why), "{there}");
    assert!(here.is_err(), "the refused side must fail too");
}

fn assert_refused_here((there, here): Ends, why: &str) {
    let here = here.unwrap_err();
    assert!(here.contains(why), "{here}");
    assert!(there.is_err(), "the refused side must fail too");
}
