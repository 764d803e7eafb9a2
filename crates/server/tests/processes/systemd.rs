//! The server as a systemd service with `Type=notify`.

use std::os::unix::net::UnixDatagram;
use std::time::Instant;

use stentor_harness::process::{Peer, READY, Server, free_url};

use super::{http_get, stop, unstarted};
use crate::harness::TIMEOUT;

/// Starts a server like systemd. Returns the socket for its notifications.
pub(super) fn spawn_as_service(server: &mut Server) -> UnixDatagram {
    let socket = UnixDatagram::bind(server.path("notify")).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    server.set_variable("NOTIFY_SOCKET", server.path("notify").to_str());
    server.spawn().unwrap();
    socket
}

/// Reads notifications until this one arrives.
pub(super) fn wait_for(socket: &UnixDatagram, state: &str) {
    let due = Instant::now() + TIMEOUT;
    let mut seen = Vec::new();
    loop {
        // Watchdog pings keep arriving.
        assert!(Instant::now() < due, "no {state} in {seen:?}");
        let mut message = [0; 1024];
        let size = socket
            .recv(&mut message)
            .unwrap_or_else(|error| panic!("no {state} in {seen:?}: {error}"));
        let text = String::from_utf8(message[..size].to_vec()).unwrap();
        if text.lines().any(|line| line == state) {
            return;
        }
        seen.push(text);
    }
}

#[tokio::test]
async fn systemd_is_notified_of_start_and_stop_and_receives_watchdog_pings() {
    let mut server = unstarted(&[]);
    server.set_variable("WATCHDOG_USEC", Some("100000"));
    let socket = spawn_as_service(&mut server);
    wait_for(&socket, "READY=1");
    assert!(
        http_get(server.port, "/health").contains("true"),
        "clients are served by then"
    );
    for _ in 0..3 {
        wait_for(&socket, "WATCHDOG=1");
    }
    stop(&mut server).await;
    wait_for(&socket, "STOPPING=1");
}

/// Otherwise `systemctl start` of the first member of a new cluster would wait for the other members, and then fail.
#[tokio::test]
async fn systemd_does_not_wait_for_a_majority() {
    let mut server = unstarted(&["--experimental-wait-cluster-ready-timeout=1s"]);
    let own = Peer::alone("a", &free_url());
    server.peer = Some(Peer {
        cluster: format!("{},b={}", own.cluster, free_url()),
        ..own
    });
    let socket = spawn_as_service(&mut server);
    wait_for(&socket, "EXTEND_TIMEOUT_USEC=30000000");
    wait_for(&socket, "READY=1");
    stop(&mut server).await;
    assert_eq!(server.logged(READY), 0, "{}", server.log());
}

#[cfg(target_os = "linux")]
#[test]
fn the_socket_for_notifications_may_be_abstract() {
    use std::os::linux::net::SocketAddrExt as _;

    let mut server = unstarted(&[]);
    let name = server.path("notify").display().to_string();
    let address = std::os::unix::net::SocketAddr::from_abstract_name(&name).unwrap();
    let socket = UnixDatagram::bind_addr(&address).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();

    server.set_variable("NOTIFY_SOCKET", Some(&format!("@{name}")));
    server.spawn().unwrap();
    wait_for(&socket, "READY=1");
}
