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
    /// Number of the fetched token; 0 if the client has no credentials.
    pub(crate) number: u64,
    pub(super) expiry: Expiry,
    /// The request for which the server has issued it.
    pub(super) login: Option<Arc<AuthenticateRequest>>,
}

impl Token {
    /// Adds the token to a request.
    pub(crate) fn sign<T>(&self, request: &mut tonic::Request<T>) {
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

pub(crate) fn unusable() -> Fault {
    Fault::Credentials {
        reason: "the token contains characters that are not allowed in a header".into(),
    }
}
