use std::net::SocketAddr;
use std::sync::Arc;

use http::Request;
use stentor_state::Caller;
use stentor_transport::ClientId;

/// Maximum length of the user and the user agent that are stored for each stream, since they can be any text.
const TEXT_BYTES: usize = 128;

/// Information about the client of a stream. It is stored as text in the stream's options, and returned in its reports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamLabel {
    /// Time at which the stream was opened, in milliseconds since 1970.
    pub opened_unix_ms: u64,
    /// Address of the client.
    pub peer: Option<SocketAddr>,
    /// User that opened the stream, with the limits of the user agent. Empty if it is unknown.
    pub user: String,
    /// User agent of the client: at most 128 bytes, printable characters only.
    pub user_agent: String,
}

impl StreamLabel {
    /// Creates the label of a stream that the server opens on behalf of a caller.
    pub fn of_caller(caller: &Caller, opened_unix_ms: u64) -> StreamLabel {
        StreamLabel {
            opened_unix_ms,
            user: printable(caller.user().unwrap_or_default().as_bytes()),
            ..StreamLabel::default()
        }
    }

    /// Creates the label from a request's caller and connection information.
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
            peer,
            user_agent: printable(user_agent),
            ..StreamLabel::of_caller(&crate::caller(request.extensions()), opened_unix_ms)
        }
    }

    /// Formats the fields, separated by tabs, which none of them contains.
    pub fn text(&self) -> Arc<str> {
        format!(
            "{}\t{}\t{}\t{}",
            self.opened_unix_ms,
            self.peer_text(),
            self.user,
            self.user_agent
        )
        .into()
    }

    /// Parses the result of [`StreamLabel::text`]. Invalid parts get their default values.
    pub fn parse(text: &str) -> StreamLabel {
        let mut parts = text.split('\t');
        let [opened_unix_ms, peer, user, user_agent] =
            std::array::from_fn(|_| parts.next().unwrap_or_default());

        StreamLabel {
            opened_unix_ms: opened_unix_ms.parse().unwrap_or_default(),
            peer: peer.parse().ok(),
            user: user.to_owned(),
            user_agent: user_agent.to_owned(),
        }
    }

    /// Returns the address as text, or an empty string if it is unknown.
    pub fn peer_text(&self) -> String {
        self.peer.map_or_else(String::new, |peer| peer.to_string())
    }
}

/// Converts a name or the value of a header to text that is safe for logs and terminals.
fn printable(bytes: &[u8]) -> String {
    let mut text = String::new();
    for c in String::from_utf8_lossy(bytes).chars() {
        let c = if c.is_control() { '?' } else { c };
        if text.len() + c.len_utf8() > TEXT_BYTES {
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
        let mut request = request(b"grpc-go/1.2\todd");
        request.extensions_mut().insert(Caller::named("a\tb"));

        let label = StreamLabel::of(&request, 17);
        assert_eq!(&*label.text(), "17\t[::1]:4711\ta?b\tgrpc-go/1.2?odd");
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
            long.len() <= TEXT_BYTES && long.len() > TEXT_BYTES - 4,
            "{}",
            long.len()
        );
        assert_eq!(StreamLabel::of(&request(b"a\tb"), 0).user_agent, "a?b");
    }
}
