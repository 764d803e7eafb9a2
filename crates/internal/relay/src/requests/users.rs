//! Finds the user of a token, for the audit log and the list of watchers. No permission depends on it.
//!
//! The relay learns the tokens of the logins that it forwards. For other tokens it asks the source; only a Stentor
//! source names the user.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::HeaderMap;
use quick_cache::sync::Cache;
use stentor_client::raw::Purpose;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::auth_client::AuthClient;
use stentor_proto::etcdserverpb::{AuthStatusRequest, AuthStatusResponse};
use stentor_proto::grpc::USER_METADATA;
use stentor_state::Caller;
use tokio::time::timeout;
use tonic::metadata::MetadataMap;
use tonic::{Code, Response, Status};

use super::credentials::Credentials;
use super::forward::CONNECT_TIMEOUT;
use super::{MAX_METADATA_BYTES, RelayLayer};

/// Maximum number of tokens that are remembered, and their maximum length in bytes.
const MAX_TOKENS: usize = 10_000;
const MAX_TOKEN_BYTES: usize = 2 << 10;

/// The users of tokens that the source has issued or accepted.
pub(super) struct Users {
    by_token: Cache<String, Arc<str>>,
    /// False once the source has responded without naming the user.
    source_names_users: AtomicBool,
}

impl Default for Users {
    fn default() -> Users {
        Users {
            by_token: Cache::new(MAX_TOKENS),
            source_names_users: AtomicBool::new(true),
        }
    }
}

impl Users {
    /// Returns the user of a call, if that is known without asking the source.
    pub(super) fn known(&self, headers: &HeaderMap) -> Option<Arc<str>> {
        self.by_token.get(Credentials::of(headers).token()?)
    }

    pub(super) fn remember(&self, token: &str, name: &str) {
        if token.len() <= MAX_TOKEN_BYTES {
            self.by_token.insert(token.to_owned(), name.into());
        }
    }
}

impl RelayLayer {
    /// Returns the caller as the source knows it. `None` if that is unknown, or if the source requires no
    /// authentication. Cancel safe.
    pub fn caller<'a>(&'a self, headers: &'a HeaderMap) -> BoxFuture<'a, Option<Caller>> {
        Box::pin(self.find_caller(headers))
    }

    async fn find_caller(&self, headers: &HeaderMap) -> Option<Caller> {
        let credentials = Credentials::of(headers);
        let token = match credentials.token() {
            Some(token) if token.len() <= MAX_METADATA_BYTES => token,
            _ => return self.caller_without_user(),
        };

        if let Some(name) = self.users.by_token.get(token) {
            return Some(Caller::named(name));
        }
        if !self.users.source_names_users.load(Ordering::Relaxed) || self.relay.is_source_silent() {
            return None;
        }

        let status = Box::pin(self.auth_status(&credentials));
        let name = match timeout(CONNECT_TIMEOUT, status).await.ok()? {
            Ok(response) => named_user(response.metadata()),
            Err(refusal) if refusal.message() == EtcdError::InvalidAuthToken.text() => {
                return self.caller_without_user();
            }
            Err(refusal) => match refusal.code() {
                // etcd 3.4 lacks the method, and some later versions allow it only to administrators.
                Code::Unimplemented | Code::PermissionDenied => None,
                _ => return None,
            },
        };
        self.users
            .source_names_users
            .store(name.is_some(), Ordering::Relaxed);

        let name = String::from_utf8(name?.to_vec()).ok()?;
        if name.is_empty() {
            return self.caller_without_user();
        }
        self.users.remember(token, &name);
        Some(Caller::named(name))
    }

    /// Returns the caller of a call that has no valid token.
    fn caller_without_user(&self) -> Option<Caller> {
        if self.permissions.is_open() {
            None
        } else {
            Some(Caller::Anonymous)
        }
    }

    /// Asks the source for its auth status on behalf of a caller. Stentor names that caller in the response.
    async fn auth_status(
        &self,
        credentials: &Credentials,
    ) -> Result<Response<AuthStatusResponse>, Status> {
        let connection = self.relay.connection(Purpose::Call).await;
        let mut auth = AuthClient::new(connection.channel.clone());
        auth.auth_status(credentials.request(AuthStatusRequest {}))
            .await
    }
}

/// Returns the name of the user in the metadata of a response, if the source has added it.
fn named_user(metadata: &MetadataMap) -> Option<Bytes> {
    metadata.get_bin(USER_METADATA)?.to_bytes().ok()
}
