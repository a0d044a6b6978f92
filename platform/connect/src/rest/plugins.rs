//! The requests below `/connector-plugins`: the classes, their settings, and validation.

use axum::{
    Json,
    extract::{Path, State},
};
use serde_json::{Value, json};

use super::{Body, Refusal, Reply, VERSION};
use crate::{Error, Setting, Worker, config, settings::Kind};

const GROUP: &str = "Common";

pub(super) async fn list(State(worker): State<Worker>) -> Json<Value> {
    let all = worker.setup().connectors.all();
    Json(all.map(|it| json!({"class": it.class.name, "type": it.direction, "version": VERSION})).collect())
}

pub(super) async fn settings(State(worker): State<Worker>, Path(class): Path<String>) -> Reply<Json<Value>> {
    let plugin = worker.setup().connectors.named(&class).map_err(|error| Refusal::not_found(error.to_string()))?;
    Ok(Json(plugin.settings().iter().zip(1..).map(|(setting, order)| definition(setting, order)).collect()))
}

pub(super) async fn validate(
    State(worker): State<Worker>,
    Path(class): Path<String>,
    Body(body): Body,
) -> Reply<Json<Value>> {
    let config = config::from_json(&body).map_err(Refusal::bad_request)?;
    let plugin = worker.setup().connectors.of(&config).map_err(|error| Refusal::bad_request(error.to_string()))?;
    if plugin.class.name != crate::java::class(&class) {
        return Err(Refusal::bad_request(format!("the path names {class}, and connector.class {}", plugin.class.name)));
    }
    let errors = worker.validate(&config).await;
    let errors: Vec<(&str, &str)> = errors
        .iter()
        .map(|error| match error {
            Error::Fatal { setting: Some(setting), message } => (setting.as_str(), message.as_str()),
            Error::Fatal { message, .. } | Error::Retriable { message, .. } => ("connector.class", message.as_str()),
        })
        .collect();
    let entry = |name: &str, definition: Value, default: Option<&str>, words: &[&str]| {
        let own: Vec<_> = errors.iter().filter(|(setting, _)| *setting == name).map(|(_, message)| message).collect();
        // A refused value may be a password.
        let value = config.get(name).map(String::as_str).or(default).filter(|_| own.is_empty());
        let value = json!({"name": name, "value": value, "recommended_values": words, "errors": own, "visible": true});
        json!({"definition": definition, "value": value})
    };
    let declared = plugin.settings();
    let mut configs = Vec::new();
    for (setting, order) in declared.iter().zip(1..) {
        let words = if let Kind::Choice(words) = setting.kind { words } else { &[] };
        configs.push(entry(setting.name, definition(setting, order), setting.default, words));
    }
    // Unknown settings, and those of transforms.
    for (name, _) in errors.iter().filter(|(name, _)| declared.iter().all(|setting| setting.name != *name)) {
        configs.push(entry(name, Value::Null, None, &[]));
    }
    Ok(Json(json!({"name": class, "error_count": errors.len(), "groups": [GROUP], "configs": configs})))
}

fn definition(setting: &Setting, order: u32) -> Value {
    let kind = match setting.kind {
        Kind::Text | Kind::Url | Kind::Choice(_) => "STRING",
        Kind::Secret => "PASSWORD",
        Kind::List => "LIST",
        Kind::Boolean => "BOOLEAN",
        Kind::Integer { .. } => "LONG",
    };
    json!({
        "name": setting.name,
        "type": kind,
        "required": setting.is_required,
        "default_value": setting.default,
        "importance": if setting.is_required { "HIGH" } else { "MEDIUM" },
        "documentation": setting.description,
        "group": GROUP,
        "width": "NONE",
        "display_name": setting.name,
        "dependents": [],
        "order_in_group": order,
    })
}
