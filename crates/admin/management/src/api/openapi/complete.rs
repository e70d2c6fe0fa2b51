//! Completes the description that the `#[utoipa::path]` attributes produce, with what many
//! operations have in common: parameters, error responses and pagination.

use axum::http::StatusCode;
use serde_json::{Map, Value, json};

use crate::api::loss::PREFIX as LOSS;

const SCHEMAS: &str = "#/components/schemas/";
const JSON: &str = "application/json";

/// The example and description of each path parameter, by `first segment/name` or else by name.
/// `make api-fuzz` creates the objects in the examples.
const PATH_PARAMETERS: &[(&str, &str, &str)] = &[
    ("vhost", "/", "The virtual host."),
    ("node", "leveret@a", "The name of a cluster node."),
    ("user", "app", "The name of a user."),
    ("exchange", "events", "The name of an exchange; `amq.default` is the default exchange."),
    ("source", "amq.topic", "The source exchange; `amq.default` is the default exchange."),
    ("queue", "orders", "The destination queue."),
    ("key", "created", "The `properties_key` of the binding."),
    ("journal", "payments", "The name of a journal."),
    ("component", "operator_policy", "The kind of parameter, such as `shovel`."),
    ("consumer", "billing", "The consumer tag under which a stream tracks an offset."),
    ("password", "secret", "The password to hash."),
    ("position", "1", "The position among the ready messages, from 1."),
    ("pattern", "^orders", "A regular expression for queue names."),
    ("port", "5672", "A TCP port."),
    ("protocols", "amqp", "Comma-separated protocols, such as `amqp`, `mqtts` or `web-stomp`."),
    ("within", "4", "The number of time units."),
    ("unit", "weeks", "`days`, `weeks`, `months` or `years`."),
    ("backup/id", "1", "The ID of a queue in the metadata snapshot."),
    ("channels/name", "127.0.0.1:50000 -> 127.0.0.1:5672 (1)", "The name of a channel."),
    ("connections/name", "127.0.0.1:50000 -> 127.0.0.1:5672", "The name of a connection."),
    ("exchanges/id", "1", "The `id` of a pending message, as listed."),
    ("feature-flags/name", "all", "The name of a feature flag, or `all`."),
    ("federation-links/id", "1", "The `id` of a link, as listed."),
    ("global-parameters/name", "cluster_tags", "The name of the parameter."),
    ("health/name", "/", "The virtual host."),
    ("journals/name", "payments", "The name of a journal."),
    ("moves/id", "1", "The ID of a move."),
    ("nodes/key", "log.level", "A reloadable configuration key."),
    ("operator-policies/name", "max-length", "The name of the operator policy."),
    ("parameters/name", "max-length", "The name of the parameter, or `limits`."),
    ("policies/name", "max-length", "The name of the policy."),
    ("queues/id", "1", "The ID of a message: its sequence number in the queue."),
    ("queues/name", "orders", "The name of a queue."),
    ("restore/name", "orders", "The name of a queue."),
    ("shovels/name", "orders", "The name of a shovel."),
    ("user-limits/name", "max-connections", "`max-connections` or `max-channels`."),
    (
        "vhost-limits/name",
        "max-connections",
        "`max-connections`, `max-queues` or `max-storage-bytes`.",
    ),
];

/// Completes a serialized `OpenAPI` document.
pub(super) fn complete(description: &mut Value) {
    let paths = description["paths"].clone();
    for (path, item) in fields_mut(&mut description["paths"]) {
        let (is_preview, path) = (path.starts_with(LOSS), path.trim_start_matches(LOSS));
        for (method, operation) in fields_mut(item) {
            if paths[format!("{LOSS}{path}")][method].is_object() {
                add_loss(operation, is_preview);
            }
            add_path_parameters(operation, path);
            add_errors(operation, method, path);
            add_page(operation);
        }
    }
    let original = description["components"]["schemas"].clone();
    for (_, schema) in fields_mut(&mut description["components"]["schemas"]) {
        merge_flattened(schema, &original);
    }
    // Omits the structs that only occur flattened.
    let text = description.to_string();
    if let Some(schemas) = description["components"]["schemas"].as_object_mut() {
        schemas.retain(|name, _| text.contains(&format!("\"{SCHEMAS}{name}\"")));
    }
}

fn fields_mut(value: &mut Value) -> impl Iterator<Item = (&String, &mut Value)> {
    value.as_object_mut().into_iter().flatten()
}

fn elements(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn reference(name: &str) -> Value {
    json!({"$ref": format!("{SCHEMAS}{name}")})
}

/// Describes the guard of an operation that removes messages, or turns it into its preview.
fn add_loss(operation: &mut Value, is_preview: bool) {
    let added = [
        ("shown", "string", "A `token`. Fails with 412 if other messages would be removed."),
        ("allow-more", "boolean", "With `shown`, tolerates messages that have arrived since."),
    ];
    let added = added.map(|(name, kind, description)| {
        json!({"name": name, "in": "query", "schema": {"type": kind}, "description": description})
    });
    operation["parameters"] = elements(&operation["parameters"]).cloned().chain(added).collect();
    if is_preview {
        operation["summary"] = json!("Counts the messages that a request would remove.");
        operation["description"] = json!("Takes the request without `/loss`, and changes nothing.");
        let body = json!({"content": {JSON: {"schema": reference("Loss")}}});
        operation["responses"] = json!({"200": body, "415": {}});
    }
    operation["responses"]["412"] = json!({});
}

fn add_path_parameters(operation: &mut Value, path: &str) {
    let resource = path.trim_start_matches("/dry-run").split('/').nth(1).unwrap_or_default();
    let find = |key: &str| PATH_PARAMETERS.iter().find(|(name, ..)| *name == key);
    let names = path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
    let in_path = names.map(|name| {
        let found = find(&format!("{resource}/{name}")).or_else(|| find(name));
        let (_, example, description) = found.expect("every path parameter is described");
        json!({
            "name": name, "in": "path", "required": true, "schema": {"type": "string"},
            "example": example, "description": description,
        })
    });
    operation["parameters"] = in_path.chain(elements(&operation["parameters"]).cloned()).collect();
}

/// There is no `default` response, so that an unexpected status violates the description.
fn add_errors(operation: &mut Value, method: &str, path: &str) {
    let is_change = method != "get";
    let implied = [
        ("400", true),
        ("401", operation["security"].is_array()),
        ("403", is_change),
        ("404", is_change || path.contains('{')),
        ("408", is_change),
        ("503", true),
    ];
    for (status, applies) in implied {
        if applies && operation["responses"].get(status).is_none() {
            operation["responses"][status] = json!({});
        }
    }
    for (status, response) in fields_mut(&mut operation["responses"]) {
        let status: StatusCode = status.parse().expect("a status is a number");
        if response["description"].as_str().is_none_or(str::is_empty) {
            response["description"] = json!(status.canonical_reason());
        }
        if status.as_u16() >= 400 {
            // A health check has its own body, unless it fails before its handler runs.
            let (schema, error) =
                (&mut response["content"][JSON]["schema"], reference("ErrorBody"));
            *schema =
                if schema.is_null() { error } else { json!({"anyOf": [schema.take(), error]}) };
        }
    }
}

/// Accounts for the effect of the `page` parameter on the response.
fn add_page(operation: &mut Value) {
    if elements(&operation["parameters"]).any(|parameter| parameter["name"] == "page") {
        let schema = &mut operation["responses"]["200"]["content"][JSON]["schema"];
        let items = schema.take();
        let page = json!({"allOf": [reference("PageCounts")], "properties": {"items": items}});
        *schema = json!({"oneOf": [items, page]});
    }
}

/// Replaces the `allOf` of a struct that has flattened fields by a single object. That of an
/// `Option` would otherwise demand either null or all of its fields.
fn merge_flattened(schema: &mut Value, schemas: &Value) {
    let Some(parts) = schema.as_object_mut().and_then(|fields| fields.remove("allOf")) else {
        return;
    };
    let (mut properties, mut required) = (Map::new(), Vec::new());
    for part in elements(&parts) {
        let optional = elements(&part["oneOf"]).find(|alternative| alternative["type"] != "null");
        let part = optional.unwrap_or(part);
        let target = part["$ref"].as_str().and_then(|target| target.strip_prefix(SCHEMAS));
        let mut part = target.map_or(part, |name| &schemas[name]).clone();
        merge_flattened(&mut part, schemas);
        properties.extend(part["properties"].as_object().cloned().unwrap_or_default());
        required.extend(elements(&part["required"]).filter(|_| optional.is_none()).cloned());
    }
    schema["type"] = json!("object");
    schema["properties"] = Value::Object(properties);
    schema["required"] = Value::Array(required);
}
