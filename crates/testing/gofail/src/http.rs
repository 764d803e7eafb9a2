//! HTTP interface to the failpoints, compatible with gofail.
//!
//! It has its own threads, so it responds even if the program hangs. Each connection closes after one response. If a
//! failpoint ends the process, the response is sent first.

use std::io::{self, BufRead, BufReader, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use parking_lot::Mutex;

use crate::{Error, Registry};

/// Held while a request is handled and its response is sent.
pub(crate) static RESPONDING: Mutex<()> = Mutex::new(());

/// Maximum time to read a request, and to write the response.
const IO_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of the request line and headers in bytes.
const MAX_HEAD: u64 = 16 << 10;
/// Maximum size of the terms in bytes.
const MAX_BODY: usize = 64 << 10;

/// Serves the failpoints at `HOST:PORT` until the process ends, and returns the address. Every client that can connect
/// is able to end the process.
///
/// # Errors
/// The address is unavailable, or no thread can be started.
pub fn serve(registry: &'static Registry, address: &str) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind(address)?;
    let address = listener.local_addr()?;
    std::thread::Builder::new()
        .name("failpoints".into())
        .spawn(move || {
            for stream in listener.incoming().filter_map(Result::ok) {
                // Use a thread per connection, so that a silent client doesn't block others.
                let thread = std::thread::Builder::new().name("failpoint".into());
                if let Err(error) = thread.spawn(move || drop(handle_connection(registry, &stream)))
                {
                    tracing::warn!(%error, "a request for failpoints can't be served");
                }
            }
        })?;
    Ok(address)
}

#[derive(Debug, PartialEq, Eq)]
struct ControlResponse {
    status: &'static str,
    body: String,
}

const OK: &str = "200 OK";
const NO_CONTENT: &str = "204 No Content";
const BAD_REQUEST: &str = "400 Bad Request";
const NOT_FOUND: &str = "404 Not Found";
const NOT_ALLOWED: &str = "405 Method Not Allowed";

impl ControlResponse {
    fn new(status: &'static str, body: impl Into<String>) -> ControlResponse {
        ControlResponse {
            status,
            body: body.into(),
        }
    }

    fn bytes(&self) -> Vec<u8> {
        let ControlResponse { status, body } = self;
        let mut head = format!("HTTP/1.1 {status}\r\nConnection: close\r\n");
        if *status == NOT_ALLOWED {
            head += "Allow: DELETE, GET, PUT\r\n";
        }
        if *status != NO_CONTENT {
            head += &format!(
                "Content-Type: text/plain; charset=utf-8\r\nContent-Length: {}\r\n",
                body.len()
            );
        }
        [head.as_bytes(), b"\r\n", body.as_bytes()].concat()
    }
}

impl From<Error> for ControlResponse {
    fn from(error: Error) -> ControlResponse {
        let status = match error {
            Error::Unknown(_) | Error::Unset(_) => NOT_FOUND,
            Error::Malformed { .. } => BAD_REQUEST,
        };
        ControlResponse::new(status, format!("{error}\n"))
    }
}

/// A parsed request.
struct ControlRequest {
    method: String,
    target: String,
    body: String,
}

/// Handles one request.
fn handle_connection(registry: &Registry, stream: &TcpStream) -> io::Result<()> {
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.set_write_timeout(Some(IO_TIMEOUT))?;
    let request = read(&mut BufReader::new(stream))?;
    let responding = RESPONDING.lock();
    let response = request.map_or_else(
        || ControlResponse::new(BAD_REQUEST, "not a request that is understood here\n"),
        |request| respond(registry, &request),
    );
    let mut stream = stream;
    stream.write_all(&response.bytes())?;
    stream.flush()?;
    drop(responding);
    stream.shutdown(Shutdown::Write)
}

/// Reads a request. Returns `None` if it is malformed or too large.
fn read(stream: &mut impl BufRead) -> io::Result<Option<ControlRequest>> {
    let Some(head) = read_head(stream)? else {
        return Ok(None);
    };

    let mut lines = head.lines();
    let mut words = lines.next().unwrap_or_default().split(' ');
    let (Some(method), Some(target), Some("HTTP/1.1" | "HTTP/1.0")) =
        (words.next(), words.next(), words.next())
    else {
        return Ok(None);
    };
    let Some(length) = body_length(lines) else {
        return Ok(None);
    };

    let mut body = vec![0; length];
    stream.read_exact(&mut body)?;
    let Ok(body) = String::from_utf8(body) else {
        return Ok(None);
    };

    Ok(Some(ControlRequest {
        method: method.to_owned(),
        target: target.to_owned(),
        body,
    }))
}

/// Reads the request line and the headers. Returns `None` if they are incomplete, too large or not UTF-8.
fn read_head(stream: &mut impl BufRead) -> io::Result<Option<String>> {
    let mut head = Vec::new();
    let mut limited = stream.take(MAX_HEAD);
    while !head.ends_with(b"\n\r\n") {
        if limited.read_until(b'\n', &mut head)? == 0 {
            return Ok(None);
        }
    }
    Ok(String::from_utf8(head).ok())
}

/// Returns the length of the body in bytes, or `None` if it is invalid or too large, or the body has a transfer encoding.
fn body_length<'a>(headers: impl Iterator<Item = &'a str>) -> Option<usize> {
    let mut length = 0;
    for (name, value) in headers.filter_map(|line| line.split_once(':')) {
        if name.eq_ignore_ascii_case("transfer-encoding") {
            return None;
        }
        if name.eq_ignore_ascii_case("content-length") {
            length = value.trim().parse().ok()?;
        }
    }
    (length <= MAX_BODY).then_some(length)
}

/// Performs a request.
fn respond(registry: &Registry, request: &ControlRequest) -> ControlResponse {
    let Some(name) = request.target.strip_prefix('/') else {
        return ControlResponse::new(BAD_REQUEST, "the path must begin with /\n");
    };

    let changed = match (request.method.as_str(), name) {
        ("GET", name) => return get(registry, name).unwrap_or_else(ControlResponse::from),
        ("PUT", "failpoints") => registry.set_all(&request.body),
        ("PUT", name) => registry.set(name, &request.body),
        ("DELETE", name) => registry.clear(name),
        _ => return ControlResponse::new(NOT_ALLOWED, "use GET, PUT or DELETE\n"),
    };

    match changed {
        Ok(()) => ControlResponse::new(NO_CONTENT, ""),
        Err(error) => error.into(),
    }
}

/// Responds with the list of all failpoints, or with the count or the terms of one.
fn get(registry: &Registry, path: &str) -> Result<ControlResponse, Error> {
    let body = if path.is_empty() {
        registry.list()
    } else if let Some(name) = path.strip_suffix("/count") {
        let (_, acted) = registry.terms(name)?;
        acted.to_string()
    } else {
        let (terms, _) = registry.terms(path)?;
        format!("{terms}\n")
    };
    Ok(ControlResponse::new(OK, body))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(
        registry: &Registry,
        method: &str,
        target: &str,
        body: &str,
    ) -> (&'static str, String) {
        let request = ControlRequest {
            method: method.into(),
            target: target.into(),
            body: body.into(),
        };
        let response = respond(registry, &request);
        (response.status, response.body)
    }

    #[track_caller]
    fn assert_get(registry: &Registry, target: &str, body: &str) {
        assert_eq!(request(registry, "GET", target, ""), (OK, body.to_owned()));
    }

    #[track_caller]
    fn assert_accepted(registry: &Registry, method: &str, target: &str, body: &str) {
        let response = request(registry, method, target, body);
        assert_eq!(response, (NO_CONTENT, String::new()));
    }

    #[test]
    fn http_interface_matches_gofail() {
        let registry = Registry::new(&[&["b", "a"]]);
        assert_get(&registry, "/", "a=\nb=\n");

        assert_accepted(&registry, "PUT", "/a", "1*sleep(0)->off");
        assert_get(&registry, "/", "a=1*sleep(0)->off\nb=\n");
        assert_get(&registry, "/a", "1*sleep(0)->off\n");
        registry.point("a").unwrap().hit();
        assert_get(&registry, "/a/count", "1");

        assert_accepted(&registry, "PUT", "/failpoints", "a=off;b=print");
        assert_get(&registry, "/", "a=off\nb=print\n");

        assert_accepted(&registry, "DELETE", "/a", "");
        assert_get(&registry, "/", "a=\nb=print\n");

        for (method, target, body, status) in [
            ("PUT", "/b", "explode", BAD_REQUEST),
            ("PUT", "/failpoints", "b=explode", BAD_REQUEST),
            ("PUT", "/z", "off", NOT_FOUND),
            ("DELETE", "/z", "", NOT_FOUND),
            ("GET", "/z", "", NOT_FOUND),
            ("GET", "/z/count", "", NOT_FOUND),
            // A failpoint that is not set has no terms.
            ("GET", "/a", "", NOT_FOUND),
            ("POST", "/a", "off", NOT_ALLOWED),
            ("GET", "a", "", BAD_REQUEST),
        ] {
            let (found, _) = request(&registry, method, target, body);
            assert_eq!(found, status, "{method} {target}");
        }
        assert_get(&registry, "/", "a=\nb=print\n");
    }

    /// Returns the method, the target and the body of a request.
    fn read(text: &str) -> io::Result<Option<(String, String, String)>> {
        let request = super::read(&mut text.as_bytes())?;
        Ok(request.map(|request| (request.method, request.target, request.body)))
    }

    #[test]
    fn http_requests_are_parsed() {
        let request = "PUT /a HTTP/1.1\r\nHost: x\r\ncontent-LENGTH: 5\r\n\r\npanicand more";
        assert_eq!(
            read(request).unwrap(),
            Some(("PUT".into(), "/a".into(), "panic".into()))
        );
        assert_eq!(
            read("GET / HTTP/1.0\r\n\r\n").unwrap(),
            Some(("GET".into(), "/".into(), String::new()))
        );

        for bad in [
            "".to_owned(),
            "GET /\r\n\r\n".to_owned(),
            "GET / HTTP/2\r\n\r\n".to_owned(),
            "PUT /a HTTP/1.1\r\nContent-Length: five\r\n\r\npanic".to_owned(),
            "PUT /a HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n".to_owned(),
            format!(
                "PUT /a HTTP/1.1\r\nContent-Length: {}\r\n\r\n",
                MAX_BODY + 1
            ),
            format!(
                "GET / HTTP/1.1\r\nx: {}\r\n\r\n",
                "x".repeat(MAX_HEAD as usize)
            ),
        ] {
            assert_eq!(read(&bad).unwrap(), None, "{:.40}", bad);
        }

        // The client disconnects in the middle of its request.
        assert!(read("PUT /a HTTP/1.1\r\nContent-Length: 9\r\n\r\npanic").is_err());
    }

    fn send(address: SocketAddr, request: &str) -> String {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }

    #[test]
    fn failpoints_are_served_on_a_port() {
        let registry = Box::leak(Box::new(Registry::new(&[&["a"]])));
        let address = serve(registry, "127.0.0.1:0").unwrap();
        // A silent client must not block others.
        let _silent = TcpStream::connect(address).unwrap();

        let set = send(
            address,
            "PUT /a HTTP/1.1\r\nHost: x\r\nContent-Length: 3\r\n\r\noff",
        );
        assert_eq!(set, "HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n");

        let list = send(address, "GET / HTTP/1.1\r\nHost: x\r\n\r\n");
        assert!(
            list.starts_with("HTTP/1.1 200 OK\r\n") && list.ends_with("\r\n\r\na=off\n"),
            "{list}"
        );

        let post = send(address, "POST / HTTP/1.1\r\n\r\n");
        assert!(post.contains("\r\nAllow: DELETE, GET, PUT\r\n"));
        assert!(send(address, "nonsense\r\n\r\n").starts_with("HTTP/1.1 400 "));
    }
}
