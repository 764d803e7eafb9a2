//! Tests of stored fields that the program's type doesn't know.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use stentor_client::ErrorKind;

use crate::harness::TestServer;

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
            assert_eq!(error.kind(), ErrorKind::UnknownField);
            for part in ["`.admin`", "#[serde(flatten)]", "dropping_unknown_fields"] {
                assert!(error.to_string().contains(part), "{error}");
            }
        }
        assert_eq!(server.revision(), written.get());

        owners
            .dropping_unknown_fields()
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
