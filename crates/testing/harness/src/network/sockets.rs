//! Finds the process that opened a TCP connection, from `/proc`.

use std::net::SocketAddr;
use std::path::PathBuf;

/// Returns the inode of the client's socket of a connection.
pub(super) fn client_socket(client: SocketAddr, server: SocketAddr) -> Option<String> {
    socket_between(
        &std::fs::read_to_string("/proc/net/tcp").ok()?,
        client,
        server,
    )
}

/// Finds the inode of the client's socket in the kernel's table. Compares both addresses, since another connection may
/// use the same local port.
fn socket_between(table: &str, client: SocketAddr, server: SocketAddr) -> Option<String> {
    let local = in_table(client)?;
    let remote = in_table(server)?;

    for line in table.lines() {
        let columns: Vec<_> = line.split_whitespace().collect();
        if let [_, from, to, ..] = columns[..]
            && from == local
            && to == remote
            && let Some(&inode) = columns.get(9)
        {
            return Some(inode.to_owned());
        }
    }
    None
}

/// Formats an address as in the kernel's table.
fn in_table(address: SocketAddr) -> Option<String> {
    let SocketAddr::V4(address) = address else {
        return None;
    };
    Some(format!(
        "{:08X}:{:04X}",
        u32::from_ne_bytes(address.ip().octets()),
        address.port()
    ))
}

/// Returns whether a process has the socket with this inode open.
pub(super) fn holds(process: u32, socket: &str) -> bool {
    let Ok(files) = std::fs::read_dir(format!("/proc/{process}/fd")) else {
        return false;
    };
    let name = PathBuf::from(format!("socket:[{socket}]"));
    files
        .flatten()
        .any(|file| std::fs::read_link(file.path()).is_ok_and(|target| target == name))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Searches a table with one ended connection, and both ends of an open one.
    fn found(client: &str, server: &str) -> Option<String> {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n   \
                     0: 0100007F:1F90 0100007F:0009 06 00000000:00000000 03:00000000 00000000     0        0 0 3\n   \
                     1: 0100007F:D431 0100007F:1F90 01 00000000:00000000 00:00000000 00000000  1000        0 4141 1\n   \
                     2: 0100007F:1F90 0100007F:D431 01 00000000:00000000 00:00000000 00000000  1000        0 4242 1\n";
        socket_between(table, client.parse().unwrap(), server.parse().unwrap())
    }

    #[test]
    fn sockets_are_found_in_proc() {
        assert_eq!(
            found("127.0.0.1:8080", "127.0.0.1:54321").as_deref(),
            Some("4242"),
            "ignore the connection that has ended"
        );
        assert_eq!(
            found("127.0.0.1:54321", "127.0.0.1:8080").as_deref(),
            Some("4141")
        );
        assert_eq!(found("127.0.0.1:8081", "127.0.0.1:54321"), None);
    }
}
