//! Signed tokens, also those of other issuers.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::lease_client::LeaseClient;
use stentor_proto::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::{Token, kv, log_in, revoke, set_up, start_member};
use crate::harness::{Setup, TestMember, get, put, refused};
use crate::watch::client::{Watching, key};

/// Output of `openssl ecparam -genkey -name prime256v1`.
const EC_PARAMETERS: &str =
    "-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n";
const EC_KEY: &str = "-----BEGIN EC PRIVATE KEY-----\n\
    MHcCAQEEIBzJEzd+sggdPvqp/LyDOm1dIcg9oVWl9fq+QtDW81TtoAoGCCqGSM49\n\
    AwEHoUQDQgAEwRlgiR9x7uPDUBWmA6EyetsOkBaOeTSVxM9FHh/2fL3913cRsXuL\n\
    81W8WHi8GQPNT18NAyl4sL/kHoGS9+SB+Q==\n\
    -----END EC PRIVATE KEY-----\n";

/// Starts a member whose tokens are valid for a minute.
async fn start_signing(method: &str, private_key: &str) -> TestMember {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, private_key).unwrap();
    start_member(&[&format!(
        "--auth-token=jwt,sign-method={method},priv-key={},ttl=1m",
        file.path().display()
    )])
    .await
}

/// Returns a token with the algorithm HS256, whose other parts were made with the key `a secret`.
fn foreign(claims: &str, signature: &str) -> Token {
    Token(format!("eyJhbGciOiJIUzI1NiJ9.{claims}.{signature}"))
}

#[tokio::test(start_paused = true)]
async fn tokens_of_other_issuers_are_accepted() {
    let server = start_signing("HS256", "a secret").await;
    // {"username":"alice","revision":7,"exp":2e9,"aud":"x"}
    let token = foreign(
        "eyJ1c2VybmFtZSI6ImFsaWNlIiwicmV2aXNpb24iOjcsImV4cCI6MmU5LCJhdWQiOiJ4In0",
        "gBbigzacfGxDtICEngELLKn65RPMEAzctwvN_kn3P7Q",
    );
    kv(&server, &token).put(put("a", "1")).await.unwrap();
    refused(
        kv(&server, &token).range(get("x")).await,
        EtcdError::PermissionDenied,
    );
}

#[tokio::test(start_paused = true)]
async fn a_token_with_a_future_revision_is_refused() {
    let server = start_signing("HS256", "a secret").await;
    // {"username":"alice","revision":1e9}
    let token = foreign(
        "eyJ1c2VybmFtZSI6ImFsaWNlIiwicmV2aXNpb24iOjFlOX0",
        "WxzswIDs2zc_lXjyVOrpyMsAgxtIbTZ62__5WMXImH8",
    );
    refused(
        kv(&server, &token).range(get("a")).await,
        EtcdError::InvalidAuthToken,
    );
}

#[tokio::test(start_paused = true)]
async fn tokens_follow_a_corrected_clock_at_once() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "a secret").unwrap();
    let flag = format!(
        "--auth-token=jwt,sign-method=HS256,priv-key={},ttl=5m",
        file.path().display()
    );

    let offset_ms = Arc::new(AtomicI64::new(20 * 365 * 86_400_000));
    let server = Setup::new(&["--bcrypt-cost=4", &flag])
        .with_clock_offset(offset_ms.clone())
        .start()
        .await;
    set_up(server.channel()).await;

    offset_ms.store(0, Ordering::Relaxed);
    let own = log_in(server.channel(), "alice").await;
    let from_elsewhere = log_in(start_signing("HS256", "a secret").await.channel(), "alice").await;
    for token in [&own, &from_elsewhere] {
        kv(&server, token).range(get("a")).await.unwrap();
    }

    sleep(Duration::from_secs(301)).await;
    refused(
        kv(&server, &own).range(get("a")).await,
        EtcdError::InvalidAuthToken,
    );
}

#[tokio::test(start_paused = true)]
async fn a_token_for_tomorrow_is_refused() {
    let server = start_signing("HS256", "a secret").await;
    // {"username":"alice","revision":7,"exp":2000000000,"nbf":1700086400}
    let token = foreign(
        "eyJ1c2VybmFtZSI6ImFsaWNlIiwicmV2aXNpb24iOjcsImV4cCI6MjAwMDAwMDAwMCwibmJmIjoxNzAwMDg2NDAwfQ",
        "U5XfWIOyjTnea-GvH9yAgxa7_vA4umqXOKW2RoiID7I",
    );
    refused(
        kv(&server, &token).range(get("a")).await,
        EtcdError::InvalidAuthToken,
    );
}

#[tokio::test(start_paused = true)]
async fn an_expired_token_starts_nothing_on_open_streams() {
    let server = start_signing("HS256", "a secret").await;
    let alice = log_in(server.channel(), "alice").await;
    let mut watching = Watching::open_as(server.channel(), &alice).await;

    let mut leases = LeaseClient::with_interceptor(server.channel(), alice);
    let id = leases
        .lease_grant(LeaseGrantRequest { id: 0, ttl: 600 })
        .await
        .unwrap()
        .into_inner()
        .id;
    let (renew, renewals) = mpsc::unbounded_channel();
    renew.send(LeaseKeepAliveRequest { id }).unwrap();
    let mut renewed = leases
        .lease_keep_alive(UnboundedReceiverStream::new(renewals))
        .await
        .unwrap()
        .into_inner();
    renewed.message().await.unwrap();
    watching.watch(key("a")).await;

    sleep(Duration::from_secs(61)).await;
    renew.send(LeaseKeepAliveRequest { id }).unwrap();
    assert_eq!(
        renewed.message().await.unwrap_err().message(),
        EtcdError::InvalidAuthToken.text()
    );
    watching
        .assert_refused(key("b"), EtcdError::InvalidAuthToken)
        .await;

    // The earlier watcher continues for as long as its permission does.
    let root = log_in(server.channel(), "root").await;
    kv(&server, &root).put(put("a", "1")).await.unwrap();
    assert_eq!(watching.unchecked_response().await.events.len(), 1);
    revoke(&server, &root).await;
    assert!(
        watching
            .unchecked_response()
            .await
            .cancel_reason
            .ends_with(EtcdError::PermissionDenied.text())
    );
}

#[tokio::test(start_paused = true)]
async fn ec_keys_of_openssl_are_accepted() {
    let p521 = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P521_SHA512)
        .unwrap()
        .serialize_pem();
    for (method, key) in [
        ("ES256", EC_KEY),
        ("ES256", &format!("{EC_PARAMETERS}{EC_KEY}")),
        ("ES512", &p521),
    ] {
        let server = start_signing(method, key).await;
        kv(&server, &log_in(server.channel(), "alice").await)
            .put(put("a", "1"))
            .await
            .unwrap();
    }
}
