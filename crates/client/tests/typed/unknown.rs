//! Tests of stored data that the program's type doesn't know.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use stentor_client::typed::Codec;
use stentor_client::{Bytes, ErrorKind};

use crate::harness::{TestServer, failed};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Owner {
    Person { user: String, active: bool },
    Robot { active: bool },
}

const ALICE: &str = r#"{"kind":"Person","user":"alice","active":true,"admin":true}"#;

#[tokio::test(start_paused = true)]
async fn an_unknown_field_is_neither_inherited_nor_dropped_unasked() {
    let server = TestServer::start().await;
    let owners = server.client().json::<Owner>("/");
    for new in [
        Owner::Person {
            user: "eve".into(),
            active: true,
        },
        Owner::Robot { active: true },
    ] {
        let written = server.put("/o", ALICE).await;
        let read = owners.get("o").await.unwrap().unwrap();

        for error in [
            owners
                .update("o", |owner| *owner = new.clone())
                .await
                .unwrap_err(),
            owners
                .update_or_insert("o", |_| new.clone())
                .await
                .unwrap_err(),
            owners.replace(&read, &new).await.unwrap_err(),
        ] {
            assert_eq!(error.kind(), ErrorKind::LossyUpdate);
            for part in ["`.admin`", "#[serde(flatten)]", "allow_lossy_updates"] {
                assert!(error.to_string().contains(part), "{error}");
            }
        }
        assert_eq!(server.revision(), written.get());

        owners
            .allow_lossy_updates()
            .update("o", |owner| *owner = new.clone())
            .await
            .unwrap();
        let stored = owners.get("o").await.unwrap().unwrap();
        assert_eq!(stored.pair().value(), &serde_json::to_vec(&new).unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn an_unchanged_value_keeps_its_text() {
    let server = TestServer::start().await;
    let owners = server.client().json::<Owner>("/");
    let written = server.put("/o", ALICE).await;
    assert_eq!(
        owners
            .update("o", |_| {})
            .await
            .unwrap()
            .pair()
            .mod_revision(),
        written
    );
    let lease = super::lease(&server).await;
    owners.with_lease(lease).update("o", |_| {}).await.unwrap();
    let stored = owners.get("o").await.unwrap().unwrap();
    assert_eq!(
        (stored.pair().value_str(), stored.pair().lease()),
        (Some(ALICE), Some(lease))
    );
}

#[tokio::test(start_paused = true)]
async fn a_flattened_map_keeps_the_fields_of_a_changed_element() {
    #[derive(PartialEq, Serialize, Deserialize)]
    struct Container {
        image: String,
        #[serde(flatten)]
        rest: Map<String, Value>,
    }
    let server = TestServer::start().await;
    server.put("/pod", r#"[{"cpu": 2, "image": "v1"}]"#).await;
    let pods = server.client().json::<Vec<Container>>("/");
    let updated = pods
        .update("pod", |containers| containers[0].image = "v2".into())
        .await
        .unwrap();
    assert_eq!(updated.pair().value(), r#"[{"image":"v2","cpu":2}]"#);
}

#[tokio::test(start_paused = true)]
async fn an_unknown_variant_is_not_replaced_by_the_fallback() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Phase {
        Running,
        #[serde(other)]
        Unknown,
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Job {
        phase: Phase,
        runs: u32,
    }
    let server = TestServer::start().await;
    let jobs = server.client().json::<Job>("/");
    let written = server.put("/a", r#"{"phase":"Paused","runs":1}"#).await;

    let error = jobs.update("a", |job| job.runs += 1).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::LossyUpdate);
    assert!(error.to_string().contains("`.phase`"), "{error}");
    assert_eq!(server.revision(), written.get());

    let jobs = jobs.allow_lossy_updates();
    let updated = jobs.update("a", |job| job.runs += 1).await.unwrap();
    assert_eq!(updated.pair().value(), r#"{"phase":"Unknown","runs":2}"#);
}

#[tokio::test(start_paused = true)]
async fn other_codecs_lose_no_unknown_field_either() {
    type BoxError = Box<dyn std::error::Error + Send + Sync>;
    struct Protobuf;
    impl Codec<u32> for Protobuf {
        fn encode(&self, value: &u32) -> Result<Bytes, BoxError> {
            Ok(prost::Message::encode_to_vec(value).into())
        }

        fn decode(&self, bytes: &[u8]) -> Result<u32, BoxError> {
            Ok(prost::Message::decode(bytes)?)
        }
    }
    let server = TestServer::start().await;
    let counters = server.client().collection("/", Protobuf);
    server.put("/one-field", "\x08\x01").await;
    server.put("/two-fields", "\x08\x01\x10\x01").await;

    counters.update("one-field", |n| *n += 1).await.unwrap();
    let refused = counters.update("two-fields", |n| *n += 1).await;
    failed(refused, ErrorKind::LossyUpdate);
}
