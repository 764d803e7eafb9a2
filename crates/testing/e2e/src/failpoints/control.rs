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
    pub(super) fn of(server: &mut Server) -> Result<Control> {
        let address = format!("127.0.0.1:{}", free_port());
        server.set_variable("GOFAIL_HTTP", Some(&address));
        Ok(Control(address))
    }

    /// Returns the names of all failpoints.
    pub(super) fn names(&self) -> Result<Vec<String>> {
        let (status, body) = self.send("GET", "", "")?;
        ensure!(status == 200, "unexpected response to GET /: {status}: {body}");
        Ok(body.lines().filter_map(|line| Some(line.split_once('=')?.0.to_owned())).collect())
    }

    /// Sets a failpoint.
    pub(super) fn set(&self, name: &str, terms: &str) -> Result<()> {
        let (status, body) = self.send("PUT", name, terms)?;
        ensure!(status == 204, "unexpected response to PUT /{name} {terms}: {status}: {body}");
        Ok(())
    }

    /// Returns how often a failpoint was triggered since it was enabled.
    pub(super) fn count(&self, name: &str) -> Result<u64> {
        let (status, body) = self.send("GET", &format!("{name}/count"), "")?;
        ensure!(status == 200, "unexpected response to GET /{name}/count: {status}: {body}");
        body.trim().parse().with_context(|| format!("{body:?} is not a number"))
    }

    /// Clears a failpoint.
    pub(super) fn clear(&self, name: &str) -> Result<()> {
        let (status, body) = self.send("DELETE", name, "")?;
        ensure!(status == 204, "unexpected response to DELETE /{name}: {status}: {body}");
        Ok(())
    }

    fn send(&self, method: &str, name: &str, body: &str) -> Result<(u16, String)> {
        let mut stream =
            TcpStream::connect(&self.0).with_context(|| format!("cannot connect to the failpoints at {}", self.0))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        let head = format!("{method} /{name} HTTP/1.1\r\nHost: {}\r\nContent-Length: {}\r\n\r\n", self.0, body.len());
        stream.write_all(&[head.as_bytes(), body.as_bytes()].concat())?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).with_context(|| format!("no response to {method} /{name}"))?;
        let Some((head, body)) = answer.split_once("\r\n\r\n") else { bail!("invalid response: {answer}") };
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
        Ok((status.with_context(|| format!("invalid response: {head}"))?, body.to_owned()))
    }
}
