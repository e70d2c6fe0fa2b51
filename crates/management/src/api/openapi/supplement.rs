//! Completes the description that the `#[utoipa::path]` attributes produce: adds path parameters,
//! error responses, pagination, and the schemas in `supplement.toml`.

use std::collections::{BTreeMap, BTreeSet};

use axum::http::StatusCode;
use serde::Deserialize;
use serde_json::{Map, Value, json};

/// The extension that gives the primary path of an operation that is served at an alias.
pub(super) const ALIAS_OF: &str = "x-alias-of";
/// Replaces `required` in schemas from which the `columns` parameter can remove any field.
const REQUIRED_WITHOUT_COLUMNS: &str = "x-required-without-columns";
const SCHEMAS: &str = "#/components/schemas/";
const JSON: &str = "application/json";

/// The contents of `supplement.toml`.
#[derive(Deserialize)]
struct Supplement {
    introduction: String,
    path_parameters: BTreeMap<String, Map<String, Value>>,
    parameters: BTreeMap<String, Map<String, Value>>,
    operations: BTreeMap<String, Entry>,
    schemas: Map<String, Value>,
}

/// Operation details that the handler's `utoipa::path` attribute omits. Bodies are schema names.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Entry {
    request: Option<String>,
    /// A request body that is sent as a form.
    form: Option<String>,
    /// The body of status 200 or 202.
    response: Option<String>,
    /// Like `response`, for an object that supports `columns`.
    item: Option<String>,
    /// Like `response`, for the elements of a listing.
    list: Option<String>,
    /// The body of status 503.
    unavailable: Option<String>,
    /// Additional error statuses.
    errors: Vec<u16>,
    /// Additional query and header parameters.
    parameters: Vec<String>,
}

/// Completes a serialized `OpenAPI` document.
pub(super) fn complete(description: &mut Value) {
    let expanded = format!("{{ \"$ref\" = \"{SCHEMAS}");
    let text = include_str!("supplement.toml").replace("{ ref = \"", &expanded);
    let mut supplement: Supplement = toml::from_str(&text).expect("supplement.toml is valid");
    description["info"]["description"] = json!(supplement.introduction);
    let mut schemas = description["components"]["schemas"].take();
    for (name, schema) in std::mem::take(&mut supplement.schemas) {
        debug_assert!(schemas.get(&name).is_none(), "two schemas are named {name}");
        schemas[name] = schema;
    }
    let (no_entry, mut relaxed) = (Entry::default(), BTreeSet::new());
    for (path, item) in fields_mut(&mut description["paths"]) {
        for (method, operation) in fields_mut(item) {
            let primary_path = operation[ALIAS_OF].as_str().unwrap_or(path);
            let key = format!("{} {primary_path}", method.to_uppercase());
            let by_tag = || supplement.operations.get(operation["tags"][0].as_str()?);
            let entry = supplement.operations.get(&key).or_else(by_tag).unwrap_or(&no_entry);
            add_parameters(operation, path, entry, &supplement);
            add_request_body(operation, entry, &schemas);
            add_statuses(operation, method, path, entry);
            add_response_bodies(operation, entry, &schemas);
            describe_listing(operation, &mut schemas, &mut relaxed);
        }
    }
    description["components"]["schemas"] = schemas;
}

fn fields_mut(value: &mut Value) -> impl Iterator<Item = (&String, &mut Value)> {
    value.as_object_mut().into_iter().flatten()
}

fn reference(name: &str) -> Value {
    json!({"$ref": format!("{SCHEMAS}{name}")})
}

fn media_type<'a>(schemas: &'a Value, name: &str) -> &'a str {
    schemas[name]["x-media-type"].as_str().unwrap_or(JSON)
}

fn has_parameter(operation: &Value, name: &str, in_path: bool) -> bool {
    let mut parameters = operation["parameters"].as_array().into_iter().flatten();
    parameters.any(|parameter| parameter["name"] == name && (parameter["in"] == "path") == in_path)
}

fn add_parameters(operation: &mut Value, path: &str, entry: &Entry, supplement: &Supplement) {
    let in_path = path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
    let in_path = in_path.filter(|name| !has_parameter(operation, name, true));
    let mut parameters: Vec<Value> =
        in_path.map(|name| json!({"name": name, "in": "path", "required": true})).collect();
    parameters.extend(operation["parameters"].as_array().into_iter().flatten().cloned());
    let others = entry.parameters.iter().map(String::as_str);
    let others = others.chain(entry.item.is_some().then_some("columns"));
    let others = others.filter(|name| !has_parameter(operation, name, false));
    parameters.extend(others.map(|name| json!({"name": name})));

    let resource = path.split('/').nth(1).unwrap_or_default();
    for parameter in &mut parameters {
        let name = parameter["name"].as_str().unwrap_or_default();
        let defaults = if parameter["in"] == "path" {
            let table = &supplement.path_parameters;
            table.get(&format!("{resource}/{name}")).or_else(|| table.get(name))
        } else {
            supplement.parameters.get(name)
        };
        for (key, value) in defaults.into_iter().flatten() {
            set_default(&mut parameter[key], value.clone());
        }
        set_default(&mut parameter["schema"], json!({"type": "string"}));
    }
    operation["parameters"] = Value::Array(parameters);
}

fn set_default(target: &mut Value, default: Value) {
    if target.is_null() || *target == "" {
        *target = default;
    }
}

fn add_request_body(operation: &mut Value, entry: &Entry, schemas: &Value) {
    for name in entry.request.iter().chain(&entry.form) {
        let (body, media_type) = (&mut operation["requestBody"], media_type(schemas, name));
        body["content"][media_type]["schema"] = reference(name);
        // An empty body counts as an empty JSON object.
        body["required"] = json!(media_type != JSON || schemas[name]["required"].is_array());
    }
}

/// There is no `default` response, so that an unexpected status violates the description.
fn add_statuses(operation: &mut Value, method: &str, path: &str, entry: &Entry) {
    let is_change = method != "get";
    let implied = [
        (200, operation["responses"].as_object().is_none_or(Map::is_empty)),
        (400, true),
        (401, operation["security"].is_array()),
        (403, is_change),
        (404, is_change || path.contains('{')),
        (408, is_change),
        (503, true),
    ];
    let implied = implied.into_iter().filter(|(_, applies)| *applies).map(|(status, _)| status);
    for status in entry.errors.iter().copied().chain(implied) {
        set_default(&mut operation["responses"][status.to_string()], json!({}));
    }
}

fn add_response_bodies(operation: &mut Value, entry: &Entry, schemas: &Value) {
    let content = |name: &str| json!({(media_type(schemas, name)): {"schema": reference(name)}});
    let list =
        |name: &str| json!({(JSON): {"schema": {"type": "array", "items": reference(name)}}});
    for (status, response) in fields_mut(&mut operation["responses"]) {
        let code: Option<StatusCode> = status.parse().ok();
        let reason = code.and_then(|code| code.canonical_reason()).unwrap_or("Error");
        set_default(&mut response["description"], json!(reason));
        let body = match code.map(|code| code.as_u16()) {
            Some(200 | 202) => {
                let object = entry.response.as_deref().or(entry.item.as_deref());
                object.map(content).or_else(|| entry.list.as_deref().map(list))
            }
            Some(503) => Some(content(entry.unavailable.as_deref().unwrap_or("Unavailable"))),
            Some(400..) => Some(content("ApiError")),
            _ => None,
        };
        if let Some(body) = body {
            set_default(&mut response["content"], body);
        }
    }
}

/// Accounts for the effect of the `columns` and `page` parameters on the response.
fn describe_listing(operation: &mut Value, schemas: &mut Value, relaxed: &mut BTreeSet<String>) {
    let has_columns = has_parameter(operation, "columns", false);
    let has_pages = has_parameter(operation, "page", false);
    let pointer = "/responses/200/content/application~1json/schema";
    let Some(schema) = operation.pointer_mut(pointer) else { return };
    if has_columns {
        relax(schema, schemas, relaxed);
    }
    if has_pages && schema["type"] == "array" {
        let items = schema.take();
        let page = json!({"allOf": [reference("Page")], "properties": {"items": items}});
        *schema = json!({"oneOf": [items, page]});
    }
}

/// Makes all fields optional in `schema` and in the components that it refers to. `relaxed` holds
/// the components that have been visited.
fn relax(schema: &mut Value, schemas: &mut Value, relaxed: &mut BTreeSet<String>) {
    if let Some(name) = schema["$ref"].as_str().and_then(|target| target.strip_prefix(SCHEMAS))
        && relaxed.insert(name.to_owned())
    {
        let mut component = schemas[name].take();
        relax(&mut component, schemas, relaxed);
        schemas[name] = component;
    }
    match schema {
        Value::Object(fields) => {
            // A property may be named `required` too, but its schema is not an array.
            if fields.get("required").is_some_and(Value::is_array) {
                let names = fields.remove("required").unwrap_or_default();
                fields.insert(REQUIRED_WITHOUT_COLUMNS.to_owned(), names);
            }
            for field in fields.values_mut() {
                relax(field, schemas, relaxed);
            }
        }
        Value::Array(items) => {
            for item in items {
                relax(item, schemas, relaxed);
            }
        }
        _ => {}
    }
}
