//! The topic of the registry: each kind of schema, and each kind of change.

use kauri_schema::{Format, Reference, Schema};
use serde_json::{Value, json};

use crate::site::Site;

/// With their subjects, in the order of their ids.
fn schemas() -> [(&'static str, Schema); 6] {
    let reference = Reference { name: "Item".to_owned(), subject: "item".to_owned(), version: 1 };
    let order = r#"{"type":"record","name":"Order","fields":[{"name":"item","type":"Item"}]}"#;
    [
        ("item", Schema::new(Format::Avro, r#"{"type":"record","name":"Item","fields":[{"name":"id","type":"int"}]}"#)),
        ("order", Schema { references: vec![reference], ..Schema::new(Format::Avro, order) }),
        ("json", Schema::new(Format::Json, r#"{"type":"object","properties":{"id":{"type":"integer"}}}"#)),
        ("protobuf", Schema::new(Format::Protobuf, r#"syntax = "proto3"; message M { map<string, int32> ids = 1; }"#)),
        ("deleted", Schema::new(Format::Avro, r#""int""#)),
        ("purged", Schema::new(Format::Avro, r#""long""#)),
    ]
}

pub(crate) async fn write(site: &Site) {
    let registry = kauri_registry::in_topic(&site.client().await);
    for (subject, schema) in schemas() {
        registry.register(subject, &schema).await.unwrap();
    }
    for (method, path, body) in [
        ("DELETE", "/subjects/deleted/versions/1", None),
        ("DELETE", "/subjects/purged", None),
        ("DELETE", "/subjects/purged?permanent=true", None),
        ("PUT", "/config/item", Some(json!({ "compatibility": "FULL_TRANSITIVE", "normalize": true }))),
        ("PUT", "/mode/json", Some(json!({ "mode": "READONLY" }))),
    ] {
        registry.request::<Value>(method, path, body.as_ref()).await.unwrap();
    }
}

pub(crate) async fn check(site: &Site) {
    let registry = kauri_registry::in_topic(&site.client().await);
    // The registry finds them by their stored digests.
    for (id, (subject, schema)) in (1..=4).zip(schemas()) {
        assert_eq!(registry.look_up(subject, &schema).await.unwrap().id, id);
    }
    let order = registry.decode(&[0, 0, 0, 0, 2, 14], &mut Default::default()).await.unwrap();
    assert_eq!(json!(order.value), json!({ "item": { "id": 7 } }));
    for (path, expected) in [
        ("/subjects", json!(["item", "json", "order", "protobuf"])),
        ("/subjects?deleted=true", json!(["deleted", "item", "json", "order", "protobuf"])),
        ("/config/item", json!({ "compatibilityLevel": "FULL_TRANSITIVE", "normalize": true })),
        ("/mode/json", json!({ "mode": "READONLY" })),
    ] {
        assert_eq!(registry.request::<Value>("GET", path, None).await.unwrap(), expected);
    }
    assert!(registry.register("new", &Schema::new(Format::Avro, r#""string""#)).await.unwrap() > 6, "no id repeats");
}
