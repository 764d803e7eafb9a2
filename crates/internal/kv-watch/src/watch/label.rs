use std::net::SocketAddr;
use std::sync::Arc;

use http::Request;
use stentor_transport::ClientId;

/// Maximum length of the user agent that is stored for each stream, since clients can send any text.
const USER_AGENT_BYTES: usize = 128;

/// Information about the client of a stream. It is stored as text in the stream's options, and returned in its reports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamLabel {
    /// Time at which the stream was opened, in milliseconds since 1970.
    pub opened_unix_ms: u64,
    /// Address of the client.
    pub peer: Option<SocketAddr>,
    /// User agent of the client: at most 128 bytes, printable characters only.
    pub user_agent: String,
}

impl StreamLabel {
    /// Creates the label from a request's connection information.
    pub fn of<T>(request: &Request<T>, opened_unix_ms: u64) -> StreamLabel {
        let peer = request
            .extensions()
            .get::<ClientId>()
            .map(|client| client.peer());
        let user_agent = request
            .headers()
            .get(http::header::USER_AGENT)
            .map_or(&[][..], |value| value.as_bytes());
        StreamLabel {
            opened_unix_ms,
            peer,
            user_agent: printable(user_agent),
        }
    }

    /// Formats the time, address and user agent, separated by `|`.
    pub fn text(&self) -> Arc<str> {
        format!(
            "{}|{}|{}",
            self.opened_unix_ms,
            self.peer_text(),
            self.user_agent
        )
        .into()
    }

    /// Parses the result of [`StreamLabel::text`]. Invalid parts get their default values.
    pub fn parse(text: &str) -> StreamLabel {
        let mut parts = text.splitn(3, '|');
        let mut next = || parts.next().unwrap_or_default();
        StreamLabel {
            opened_unix_ms: next().parse().unwrap_or_default(),
            peer: next().parse().ok(),
            user_agent: next().to_owned(),
        }
    }

    /// Returns the address as text, or an empty string if it is unknown.
    pub fn peer_text(&self) -> String {
        self.peer.map_or_else(String::new, |peer| peer.to_string())
    }
}

/// Converts the value of a header to text that is safe for logs and terminals.
fn printable(bytes: &[u8]) -> String {
    let mut text = String::new();
    for c in String::from_utf8_lossy(bytes).chars() {
        let c = if c.is_control() { '?' } else { c };
        if text.len() + c.len_utf8() > USER_AGENT_BYTES {
            break;
        }
        text.push(c);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(user_agent: &[u8]) -> Request<()> {
        let mut request = Request::new(());
        request.headers_mut().insert(
            http::header::USER_AGENT,
            http::HeaderValue::from_bytes(user_agent).unwrap(),
        );
        request
            .extensions_mut()
            .insert(ClientId::new("[::1]:4711".parse().unwrap(), 1));
        request
    }

    #[test]
    fn labels_round_trip_as_text() {
        let label = StreamLabel::of(&request(b"grpc-go/1.2|odd"), 17);
        assert_eq!(&*label.text(), "17|[::1]:4711|grpc-go/1.2|odd");
        assert_eq!(StreamLabel::parse(&label.text()), label);
        assert_eq!(label.peer_text(), "[::1]:4711");
    }

    #[test]
    fn missing_label_fields_stay_empty() {
        let label = StreamLabel::of(&Request::new(()), 3);
        assert_eq!(
            label,
            StreamLabel {
                opened_unix_ms: 3,
                ..StreamLabel::default()
            }
        );
        assert_eq!(StreamLabel::parse(&label.text()), label);
        assert_eq!(StreamLabel::parse("anything"), StreamLabel::default());
    }

    #[test]
    fn user_agents_are_truncated_and_printable() {
        let long = StreamLabel::of(&request(&[b'\xc3'; 4096]), 0).user_agent;
        assert!(
            long.len() <= USER_AGENT_BYTES && long.len() > USER_AGENT_BYTES - 4,
            "{}",
            long.len()
        );
        assert_eq!(StreamLabel::of(&request(b"a\tb"), 0).user_agent, "a?b");
    }
}
