//! Tests of slow and silent clients during the handshake.

use std::path::Path;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::super::listener::HandshakeLimits;
use super::super::{Acceptor, PeerConnector, TlsListener};
use crate::tls_config::{Allowed, CipherSuite, OwnCertificate, Protocols, TlsConfig};
use crate::{Listener, MemoryPort};

/// Duration in paused time, which advances only when all tasks are idle.
const LONG: Duration = Duration::from_secs(3600);
const LIMITS: HandshakeLimits = HandshakeLimits {
    time: Duration::from_secs(10),
    at_once: 2,
    grace: Duration::from_secs(1),
};

/// Returns the settings of a member with a generated certificate.
pub(in crate::tls) fn own(directory: &Path) -> TlsConfig {
    TlsConfig {
        certificate: OwnCertificate::SelfSigned {
            directory: directory.into(),
            hosts: vec!["a".into()],
            years: 1,
        },
        as_client: None,
        trusted_ca: None,
        crl: None,
        allowed: Allowed::Any,
        compares_addresses: false,
        protocols: Protocols {
            tls12: CipherSuite::ALL.to_vec(),
            tls13: true,
        },
    }
}

/// Listener that sends a byte to each accepted client.
struct Scene {
    port: MemoryPort,
    connector: PeerConnector,
    _folder: tempfile::TempDir,
    _serving: JoinHandle<()>,
}

impl Scene {
    fn new(limits: HandshakeLimits) -> Scene {
        let folder = tempfile::tempdir().unwrap();
        let config = own(folder.path());
        let port = MemoryPort::default();
        let mut listener =
            TlsListener::with_limits(port.listen(), Acceptor::load(&config).unwrap(), limits);
        let serving = tokio::spawn(async move {
            loop {
                let mut stream = listener.accept().await.unwrap().stream;
                stream.write_all(b"!").await.unwrap();
                stream.flush().await.unwrap();
            }
        });
        let connector = PeerConnector::load(&config).unwrap();
        Scene {
            port,
            connector,
            _folder: folder,
            _serving: serving,
        }
    }

    /// Opens a connection that never sends anything.
    fn silent(&self) -> DuplexStream {
        self.port.connect().unwrap()
    }

    async fn is_taken(&self) -> bool {
        let Ok(mut stream) = self.connector.connect(self.silent(), "a").await else {
            return false;
        };
        stream.read_u8().await.is_ok_and(|byte| byte == b'!')
    }
}

/// Waits for the server to close the connection. Returns false if it stays open.
async fn is_closed(stream: &mut DuplexStream) -> bool {
    let mut rest = Vec::new();
    timeout(LONG, stream.read_to_end(&mut rest)).await.is_ok()
}

/// Regression test for GHSA-6vch-q96h-7gc3, with silent clients next to a normal one.
#[tokio::test]
async fn silent_clients_do_not_delay_other_handshakes() {
    let scene = Scene::new(HandshakeLimits {
        at_once: 5,
        time: LONG,
        grace: LONG,
    });
    let silent: Vec<_> = (0..4).map(|_| scene.silent()).collect();
    for _ in 0..3 {
        assert!(scene.is_taken().await);
    }
    drop(silent);
}

/// Regression test for GHSA-6vch-q96h-7gc3, with silent clients.
#[tokio::test(start_paused = true)]
async fn silent_handshakes_time_out() {
    let scene = Scene::new(LIMITS);
    let begun = tokio::time::Instant::now();
    assert!(is_closed(&mut scene.silent()).await);
    assert_eq!(begun.elapsed().as_secs(), LIMITS.time.as_secs());
}

#[tokio::test(start_paused = true)]
async fn the_oldest_handshake_is_aborted_at_the_limit() {
    let scene = Scene::new(LIMITS);
    let begun = tokio::time::Instant::now();
    let (mut first, mut second, mut third) = (scene.silent(), scene.silent(), scene.silent());
    assert!(is_closed(&mut first).await);
    assert_eq!(
        begun.elapsed().as_secs(),
        LIMITS.grace.as_secs(),
        "a handshake must not be aborted before the grace period"
    );
    // Aborting the first handshake made room for the third, so the second one continues until its time limit.
    assert!(is_closed(&mut second).await);
    assert_eq!(begun.elapsed().as_secs(), LIMITS.time.as_secs());
    assert!(is_closed(&mut third).await);
    assert_eq!(
        begun.elapsed().as_secs(),
        (LIMITS.grace + LIMITS.time).as_secs()
    );
}

#[tokio::test]
async fn aborted_handshakes_free_their_slots() {
    let scene = Scene::new(HandshakeLimits {
        grace: Duration::ZERO,
        ..LIMITS
    });
    let silent: Vec<_> = (0..20).map(|_| scene.silent()).collect();
    assert!(scene.is_taken().await);
    drop(silent);
    assert!(scene.is_taken().await);
}
