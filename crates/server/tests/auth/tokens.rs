//! Logins, and how long tokens are valid.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use stentor_mvcc::{Commit, Observer};
use stentor_node::{Accounts, TokenError};
use stentor_proto::EtcdError;
use stentor_proto::authpb::UserAddOptions;
use stentor_proto::etcdserverpb::auth_client::AuthClient;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthUserDeleteRequest, AuthenticateRequest,
};
use tokio::time::advance;

use super::{Token, auth, kv, log_in, revoke, start_member};
use crate::harness::{TestMember, get, put, refused};
#[cfg(feature = "tls")]
use stentor_transport::{Accepted, Listener, MemoryListener, MemoryPort};

async fn attempt(server: &TestMember, name: &str, password: &str) -> Result<(), tonic::Status> {
    let request = AuthenticateRequest {
        name: name.to_owned(),
        password: password.to_owned(),
    };
    AuthClient::new(server.channel())
        .authenticate(request)
        .await
        .map(drop)
}

#[tokio::test(start_paused = true)]
async fn failed_logins_reveal_nothing_and_are_counted() {
    let server = start_member(&[]).await;
    let root = log_in(server.channel(), "root").await;
    let options = Some(UserAddOptions { no_password: true });
    let by_certificate = AuthUserAddRequest {
        name: "bob".to_owned(),
        options,
        ..Default::default()
    };
    auth(&server, &root).user_add(by_certificate).await.unwrap();

    for (name, password) in [
        ("alice", "wrong"),
        ("alice", ""),
        ("nobody", "alice's"),
        ("bob", ""),
        ("", ""),
    ] {
        let status = attempt(&server, name, password).await.unwrap_err();
        assert_eq!(
            status.message(),
            EtcdError::AuthFailed.text(),
            "{name} {password}"
        );
    }

    let metrics = server.http("/metrics").await;
    assert!(
        metrics.contains("stentor_failed_logins_total 5"),
        "{metrics}"
    );
    assert!(metrics.contains("stentor_logins_total 1"), "{metrics}");
}

#[tokio::test(start_paused = true)]
async fn tokens_expire_when_they_are_not_used() {
    let server = start_member(&["--auth-token-ttl=60"]).await;
    let alice = log_in(server.channel(), "alice").await;
    for _ in 0..3 {
        advance(Duration::from_secs(59)).await;
        kv(&server, &alice).put(put("a", "1")).await.unwrap();
    }
    advance(Duration::from_secs(61)).await;
    refused(
        kv(&server, &alice).range(get("a")).await,
        EtcdError::InvalidAuthToken,
    );
}

/// Presents a token when the store has published a group, but the applier hasn't added the group's tokens yet.
struct EarlyCaller {
    accounts: Arc<Accounts>,
    token: String,
    refusal: OnceLock<TokenError>,
}

impl Observer for EarlyCaller {
    fn committed(&self, _: &Commit) {
        self.refusal
            .get_or_init(|| self.accounts.identify(&self.token).unwrap_err());
    }
}

#[tokio::test(start_paused = true)]
async fn an_unknown_token_is_invalid_only_after_its_entry_is_fully_applied() {
    let server = start_member(&[]).await;
    let alice = log_in(server.channel(), "alice").await;
    let next_index = server.node.view().applied().index + 1;
    let caller = Arc::new(EarlyCaller {
        accounts: server.node.accounts.clone(),
        token: format!("abcdefghijklmnop-{next_index}"),
        refusal: OnceLock::new(),
    });
    server.node.store().observe(&caller);

    kv(&server, &alice).put(put("a", "1")).await.unwrap();

    assert_eq!(caller.refusal.get(), Some(&TokenError::NotAppliedYet));
    let final_refusal = caller.accounts.identify(&caller.token).unwrap_err();
    assert_eq!(final_refusal, TokenError::Invalid);
}

/// etcd 13300 and 12088: a change of any user or role made all signed tokens invalid.
#[tokio::test(start_paused = true)]
async fn changes_of_users_and_roles_leave_other_tokens_valid() {
    let server = start_member(&[]).await;
    let root = log_in(server.channel(), "root").await;
    let alice = log_in(server.channel(), "alice").await;

    let new = AuthUserAddRequest {
        name: "bob".to_owned(),
        password: "bob's".to_owned(),
        ..Default::default()
    };
    auth(&server, &root).user_add(new).await.unwrap();
    let bob = log_in(server.channel(), "bob").await;

    let password = AuthUserChangePasswordRequest {
        name: "bob".to_owned(),
        password: "bob's new one".to_owned(),
        ..Default::default()
    };
    auth(&server, &root)
        .user_change_password(password)
        .await
        .unwrap();
    refused(
        kv(&server, &bob).range(get("a")).await,
        EtcdError::InvalidAuthToken,
    );
    kv(&server, &alice).put(put("a", "1")).await.unwrap();

    // New permissions apply to the same token.
    revoke(&server, &root).await;
    refused(
        kv(&server, &alice).put(put("a", "1")).await,
        EtcdError::PermissionDenied,
    );

    auth(&server, &root)
        .user_delete(AuthUserDeleteRequest {
            name: "alice".to_owned(),
        })
        .await
        .unwrap();
    refused(
        kv(&server, &alice).put(put("a", "1")).await,
        EtcdError::InvalidAuthToken,
    );
}

#[tokio::test(start_paused = true)]
async fn disabling_authentication_ends_all_tokens() {
    let server = start_member(&[]).await;
    let root = log_in(server.channel(), "root").await;
    auth(&server, &root)
        .auth_disable(AuthDisableRequest {})
        .await
        .unwrap();

    // Tokens are ignored, and logins fail.
    server.kv().put(put("z", "1")).await.unwrap();
    kv(&server, &Token("invalid".to_owned()))
        .put(put("z", "1"))
        .await
        .unwrap();
    let refusal = attempt(&server, "root", "root's").await.unwrap_err();
    assert_eq!(refusal.message(), EtcdError::AuthNotEnabled.text());

    AuthClient::new(server.channel())
        .auth_enable(AuthEnableRequest {})
        .await
        .unwrap();
    refused(
        kv(&server, &root).range(get("a")).await,
        EtcdError::InvalidAuthToken,
    );
}

#[tokio::test(start_paused = true)]
async fn tokens_are_accepted_as_bearer_tokens() {
    let server = start_member(&[]).await;
    let Token(token) = log_in(server.channel(), "alice").await;
    for value in [format!("Bearer {token}"), token] {
        let with_token = move |mut request: tonic::Request<()>| {
            request
                .metadata_mut()
                .insert("authorization", value.parse().unwrap());
            Ok(request)
        };
        KvClient::with_interceptor(server.channel(), with_token)
            .put(put("a", "1"))
            .await
            .unwrap();
    }
}

/// A member in this process doesn't read the files.
#[cfg(feature = "tls")]
const CERTIFICATE_FLAGS: [&str; 4] = [
    "--client-cert-auth",
    "--trusted-ca-file=a",
    "--cert-file=c",
    "--key-file=k",
];

/// Listener for clients with a certificate for `alice`.
#[cfg(feature = "tls")]
struct Certified(MemoryListener);

#[cfg(feature = "tls")]
impl Listener for Certified {
    async fn accept(&mut self) -> std::io::Result<Accepted> {
        let mut accepted = self.0.accept().await?;
        accepted.certificate_name = Some("alice".to_owned());
        Ok(accepted)
    }

    fn local_addr(&self) -> std::net::SocketAddr {
        self.0.local_addr()
    }
}

#[cfg(feature = "tls")]
fn certified_channel(server: &crate::harness::TestMember) -> tonic::transport::Channel {
    let port = MemoryPort::default();
    server.serve_clients(Certified(port.listen()));
    stentor_harness::in_process::channel(Box::new(move || port.connect()))
}

#[cfg(feature = "tls")]
#[tokio::test(start_paused = true)]
async fn the_common_name_of_a_certificate_is_the_user() {
    let server = start_member(&CERTIFICATE_FLAGS).await;
    let root = log_in(server.channel(), "root").await;
    let channel = certified_channel(&server);
    let mut kv = KvClient::new(channel.clone());
    kv.put(put("a", "1")).await.unwrap();
    refused(kv.put(put("x", "1")).await, EtcdError::PermissionDenied);
    // A token takes precedence, even an unreadable one.
    let mut request = tonic::Request::new(get("a"));
    request
        .metadata_mut()
        .insert("token", b"\xff".try_into().unwrap());
    refused(kv.range(request).await, EtcdError::InvalidAuthToken);
    KvClient::with_interceptor(channel, root)
        .put(put("x", "1"))
        .await
        .unwrap();
}

#[cfg(feature = "tls")]
#[tokio::test(start_paused = true)]
async fn the_certificate_of_a_proxy_is_not_its_callers() {
    let server = start_member(&CERTIFICATE_FLAGS).await;
    let by_proxy = |mut request: tonic::Request<()>| {
        request
            .metadata_mut()
            .insert("grpcgateway-accept", "*/*".parse().unwrap());
        Ok(request)
    };
    let mut kv = KvClient::with_interceptor(certified_channel(&server), by_proxy);
    refused(kv.put(put("a", "1")).await, EtcdError::UserEmpty);
}

#[cfg(feature = "tls")]
#[tokio::test(start_paused = true)]
async fn a_certificate_names_no_user_without_client_cert_auth() {
    let server = start_member(&CERTIFICATE_FLAGS[1..]).await;
    refused(
        KvClient::new(certified_channel(&server))
            .put(put("a", "1"))
            .await,
        EtcdError::UserEmpty,
    );
}
