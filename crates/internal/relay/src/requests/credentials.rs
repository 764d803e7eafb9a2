//! Credentials of a call, which only the source can verify.

use http::header::AUTHORIZATION;
use http::{Extensions, HeaderMap, HeaderName, HeaderValue};
use stentor_proto::introspectionpb::Account;
use tokio::sync::OnceCell;
use tonic::metadata::MetadataMap;

/// Metadata keys of tokens. The first one has priority.
const TOKEN_HEADERS: [HeaderName; 2] = [HeaderName::from_static("token"), AUTHORIZATION];

/// Metadata key that tells a server not to identify the caller by the certificate of the connection, which is the
/// relay's. etcd introduced it for its JSON gateway.
const IGNORE_CERTIFICATE: HeaderName = HeaderName::from_static("grpcgateway-accept");

/// Token of a caller, if it has one.
#[derive(Clone, Debug, Default)]
pub(super) struct Credentials(Option<(HeaderName, HeaderValue)>);

impl Credentials {
    /// Returns the credentials in the metadata of a call.
    pub(super) fn of(headers: &HeaderMap) -> Credentials {
        for name in TOKEN_HEADERS {
            if let Some(token) = headers.get(&name) {
                return Credentials(Some((name, token.clone())));
            }
        }
        Credentials(None)
    }

    pub(super) fn is_anonymous(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the token without its scheme, if there is one and it is text.
    pub(super) fn token(&self) -> Option<&str> {
        let (_, value) = self.0.as_ref()?;
        let token = value.to_str().ok()?;
        Some(token.strip_prefix("Bearer ").unwrap_or(token))
    }

    /// Adds the credentials to the metadata of a call to the source, and tells the source to ignore the relay's
    /// certificate.
    pub(super) fn add_to(&self, headers: &mut HeaderMap) {
        headers.insert(IGNORE_CERTIFICATE, HeaderValue::from_static("*/*"));
        if let Some((name, token)) = &self.0 {
            headers.insert(name, token.clone());
        }
    }

    /// Returns a request to the source with these credentials.
    pub(super) fn request<M>(&self, message: M) -> tonic::Request<M> {
        let mut headers = HeaderMap::new();
        self.add_to(&mut headers);
        tonic::Request::from_parts(
            MetadataMap::from_headers(headers),
            Extensions::new(),
            message,
        )
    }
}

/// The caller of a watch stream, whose watchers may outlive its token.
pub(super) struct WatchCaller {
    pub(super) credentials: Credentials,
    /// The user of the token, once the source was asked. `None` if the source is etcd, or had no authentication.
    pub(super) account: OnceCell<Option<Account>>,
}

impl WatchCaller {
    pub(super) fn of(headers: &HeaderMap) -> WatchCaller {
        WatchCaller {
            credentials: Credentials::of(headers),
            account: OnceCell::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the metadata that the source gets for a call with this metadata.
    fn forwarded(received: &[(&'static str, &'static str)]) -> Vec<String> {
        let received = received.iter().map(|(name, value)| {
            (
                HeaderName::from_static(name),
                HeaderValue::from_static(value),
            )
        });

        let mut headers = HeaderMap::new();
        Credentials::of(&HeaderMap::from_iter(received)).add_to(&mut headers);

        headers
            .iter()
            .map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()))
            .collect()
    }

    #[test]
    fn callers_are_not_taken_for_the_relay() {
        let ignore = "grpcgateway-accept: */*";
        assert_eq!(forwarded(&[("client-api-version", "3.6")]), [ignore]);
        assert_eq!(
            forwarded(&[("authorization", "Bearer b"), ("token", "a")]),
            [ignore, "token: a"]
        );
        assert_eq!(
            forwarded(&[("authorization", "Bearer b")]),
            [ignore, "authorization: Bearer b"]
        );
    }
}
