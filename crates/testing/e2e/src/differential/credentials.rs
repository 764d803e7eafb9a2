//! User identification of requests. Tokens differ between the servers, so requests name the login that returned them.

use anyhow::{Context, Result};
use tonic::metadata::{AsciiMetadataValue, MetadataMap};

/// Credentials of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Credentials {
    /// No token.
    #[default]
    Missing,
    /// The token of the login with this number, which may be void by now.
    Login(usize, Header),
    /// A token that no server has issued.
    Forged(&'static str),
}

/// Metadata field that contains a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Header {
    /// `token`, as sent by most clients.
    Token,
    /// `authorization`, as sent through the JSON gateway.
    Authorization,
    /// `authorization` with the prefix `Bearer`.
    Bearer,
}

/// Tokens issued by one server, in the order of the logins. A refused login has an empty one.
#[derive(Default)]
pub(crate) struct Tokens(Vec<String>);

impl Tokens {
    /// Records the result of a login.
    pub(crate) fn add(&mut self, token: String) {
        self.0.push(token);
    }

    /// Returns the metadata of a request.
    ///
    /// # Errors
    /// The login doesn't exist, or its token can't be sent.
    pub(crate) fn metadata(&self, credentials: Credentials) -> Result<MetadataMap> {
        let mut metadata = MetadataMap::new();
        let (header, token) = match credentials {
            Credentials::Missing => return Ok(metadata),
            Credentials::Login(number, header) => (
                header,
                self.0.get(number).context("no such login")?.as_str(),
            ),
            Credentials::Forged(token) => (Header::Token, token),
        };

        let (field, value) = match header {
            Header::Token => ("token", token.to_owned()),
            Header::Authorization => ("authorization", token.to_owned()),
            Header::Bearer => ("authorization", format!("Bearer {token}")),
        };
        let value = AsciiMetadataValue::try_from(value).context("invalid token")?;
        metadata.insert(field, value);
        Ok(metadata)
    }
}
