//! Finds the user of a token, for the audit log and the list of watchers. No permission depends on it.
//!
//! The relay sees the logins that it forwards. About other tokens it asks the source, which names the user if it is
//! Stentor.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::BoxFuture;
use http::HeaderMap;
use quick_cache::sync::Cache;
use stentor_client::raw::Purpose;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::AuthStatusRequest;
use stentor_proto::etcdserverpb::auth_client::AuthClient;
use stentor_proto::grpc::USER_METADATA;
use stentor_state::Caller;
use tokio::time::timeout;
use tonic::Code;

use super::credentials::Credentials;
use super::forward::CONNECT_TIMEOUT;
use super::{MAX_METADATA_BYTES, Requests};

/// Maximum number of tokens that are remembered, and their maximum length in bytes.
const TOKENS: usize = 10_000;
const TOKEN_BYTES: usize = 2 << 10;

/// The users of tokens that the source has issued or accepted.
pub(super) struct Users {
    by_token: Cache<String, Arc<str>>,
    /// False if the source has turned out not to name users.
    can_ask: AtomicBool,
}

impl Default for Users {
    fn default() -> Users {
        Users {
            by_token: Cache::new(TOKENS),
            can_ask: AtomicBool::new(true),
        }
    }
}

impl Users {
    /// Returns the user of a call, if that is known without asking the source.
    pub(super) fn known(&self, headers: &HeaderMap) -> Option<Arc<str>> {
        self.by_token.get(Credentials::of(headers).token()?)
    }

    pub(super) fn remember(&self, token: &str, name: &str) {
        if token.len() <= TOKEN_BYTES {
            self.by_token.insert(token.to_owned(), name.into());
        }
    }
}

impl Requests {
    /// Returns the caller as the source knows it. `None` if that is unknown, or if the source requires no
    /// authentication. Cancel safe.
    pub fn caller<'a>(&'a self, headers: &'a HeaderMap) -> BoxFuture<'a, Option<Caller>> {
        Box::pin(async move {
            let credentials = Credentials::of(headers);
            let nobody = || (!self.permissions.is_open()).then_some(Caller::Anonymous);
            let Some(token) = credentials
                .token()
                .filter(|token| token.len() <= MAX_METADATA_BYTES)
            else {
                return nobody();
            };
            if let Some(name) = self.users.by_token.get(token) {
                return Some(Caller::named(name));
            }
            if !self.users.can_ask.load(Ordering::Relaxed) || self.relay.is_source_silent() {
                return None;
            }
            let check = Box::pin(async {
                let connection = self.relay.connection(Purpose::Call).await;
                AuthClient::new(connection.channel.clone())
                    .auth_status(credentials.request(AuthStatusRequest {}))
                    .await
            });
            let name = match timeout(CONNECT_TIMEOUT, check).await.ok()? {
                Ok(response) => response
                    .metadata()
                    .get_bin(USER_METADATA)
                    .and_then(|name| name.to_bytes().ok()),
                Err(refusal) if refusal.message() == EtcdError::InvalidAuthToken.text() => {
                    return nobody();
                }
                // etcd 3.4 lacks the method, and some later versions allow it only to administrators.
                Err(refusal)
                    if matches!(refusal.code(), Code::Unimplemented | Code::PermissionDenied) =>
                {
                    None
                }
                Err(_) => return None,
            };
            self.users.can_ask.store(name.is_some(), Ordering::Relaxed);
            let name = String::from_utf8(name?.to_vec()).ok()?;
            if name.is_empty() {
                return nobody();
            }
            self.users.remember(token, &name);
            Some(Caller::named(name))
        })
    }
}
