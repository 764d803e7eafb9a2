//! Controls a server's failpoints over HTTP.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use stentor_harness::process::{Server, free_port};

/// Time limit for reading and writing.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Address of a server's failpoint endpoint.
pub(super) struct Control(String);

impl Control {
    /// Makes `server` serve its failpoints from its next start on.
    pub(super) fn of(server: &mut Server) -> Control {
        let address = format!("127.0.0.1:{}", free_port());
        server.set_variable("GOFAIL_HTTP", Some(&address));
        Control(address)
    }

    /// Returns the names of all failpoints.
    pub(super) fn names(&self) -> Result<Vec<String>> {
        let body = self.send("GET", "", "")?;
        Ok(body
            .lines()
            .filter_map(|line| Some(line.split_once('=')?.0.to_owned()))
            .collect())
    }

    /// Sets a failpoint.
    pub(super) fn set(&self, name: &str, terms: &str) -> Result<()> {
        self.send("PUT", name, terms).map(drop)
    }

    /// Returns how often a failpoint was triggered since it was enabled.
    pub(super) fn count(&self, name: &str) -> Result<u64> {
        let body = self.send("GET", &format!("{name}/count"), "")?;
        body.trim()
            .parse()
            .with_context(|| format!("{body:?} is not a number"))
    }

    /// Clears a failpoint.
    pub(super) fn clear(&self, name: &str) -> Result<()> {
        self.send("DELETE", name, "").map(drop)
    }

    /// Returns the body of a successful response.
    fn send(&self, method: &str, name: &str, body: &str) -> Result<String> {
        let mut stream = TcpStream::connect(&self.0)
            .with_context(|| format!("cannot connect to the failpoints at {}", self.0))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;

        let head = format!(
            "{method} /{name} HTTP/1.1\r\nHost: {}\r\nContent-Length: {}\r\n\r\n",
            self.0,
            body.len()
        );
        stream.write_all(&[head.as_bytes(), body.as_bytes()].concat())?;

        let mut response = String::new();
        stream
            .read_to_string(&mut response)
            .with_context(|| format!("no response to {method} /{name}"))?;
        let Some((head, body)) = response.split_once("\r\n\r\n") else {
            bail!("invalid response: {response}")
        };

        let success = if method == "GET" { "200" } else { "204" };
        ensure!(
            head.split(' ').nth(1) == Some(success),
            "unexpected response to {method} /{name}: {response}"
        );
        Ok(body.to_owned())
    }
}
