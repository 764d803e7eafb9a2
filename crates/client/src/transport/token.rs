//! Authentication tokens.

use std::sync::Arc;

use stentor_proto::etcdserverpb::AuthenticateRequest;
use tonic::metadata::{Ascii, MetadataValue};

use crate::fault::Fault;
use crate::transport::renewal::Expiry;

/// Authentication token that requests carry.
#[derive(Clone)]
pub(crate) struct Token {
    /// `None` if the server has authentication disabled.
    pub(super) value: Option<MetadataValue<Ascii>>,
    /// Sequence number, which grows with each new token of the client; 0 if the client has no credentials. Callers use
    /// it to say which token was refused.
    pub(crate) number: u64,
    pub(super) expiry: Expiry,
    /// The login request that obtained the token.
    pub(super) login: Option<Arc<AuthenticateRequest>>,
}

impl Token {
    /// Returns whether this token was fetched after the token with this number, if there is one.
    pub(super) fn is_newer_than(&self, number: Option<u64>) -> bool {
        number.is_none_or(|number| number < self.number)
    }

    /// Adds the token to a request.
    pub(crate) fn attach_to<T>(&self, request: &mut tonic::Request<T>) {
        if let Some(value) = &self.value {
            request.metadata_mut().insert("token", value.clone());
        }
    }
}

/// Returns the token as request metadata, marked as sensitive so that it is not logged.
pub(crate) fn header(token: &str) -> Option<MetadataValue<Ascii>> {
    let mut value: MetadataValue<Ascii> = token.parse().ok()?;
    value.set_sensitive(true);
    Some(value)
}

/// Returns the fault for a token that [`header`] can't convert.
pub(crate) fn unusable() -> Fault {
    Fault::Credentials {
        reason: "the token contains characters that are not allowed in a header".into(),
    }
}
