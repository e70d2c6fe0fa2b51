//! Validation against the API description. `TestApi` applies it to the responses of all tests.

use std::path::Path;
use std::sync::OnceLock;
use std::{env, fs, process};

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use crate::fake::LOCAL_NAME;
use crate::support::{TestResponse, fetch_description, test_api};

pub(crate) async fn description() -> &'static Value {
    static DESCRIPTION: OnceLock<Value> = OnceLock::new();
    if let Some(description) = DESCRIPTION.get() {
        return description;
    }
    // Each test has its own process, and building the description takes longer than most tests.
    let built_at = env::current_exe().and_then(fs::metadata).unwrap().modified().unwrap();
    let build = built_at.duration_since(std::time::UNIX_EPOCH).unwrap().as_nanos();
    let cache = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("openapi-{build}.json"));
    if !cache.exists() {
        let partial = cache.with_extension(process::id().to_string());
        fs::write(&partial, fetch_description().await.to_string()).unwrap();
        fs::rename(partial, &cache).unwrap();
    }
    DESCRIPTION.get_or_init(|| fs::read_to_string(cache).unwrap().parse().unwrap())
}

pub(crate) fn elements(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

pub(crate) fn fields(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

/// The component that `schema` refers to, if any.
fn resolve<'a>(description: &'a Value, schema: &Value) -> Option<&'a Value> {
    let pointer = schema["$ref"].as_str()?.trim_start_matches('#');
    Some(description.pointer(pointer).unwrap_or_else(|| panic!("{pointer} does not exist")))
}

/// Checks the structural keywords of JSON Schema. `make api-fuzz` uses a complete validator.
struct Validator {
    description: &'static Value,
    has_columns: bool,
}

impl Validator {
    fn validate(&self, schema: &Value, value: &Value) -> Result<(), String> {
        let target = resolve(self.description, schema);
        for part in target.into_iter().chain(elements(&schema["allOf"])) {
            self.validate(part, value)?;
        }
        let alternatives = elements(&schema["anyOf"]).chain(elements(&schema["oneOf"]));
        let results: Vec<_> = alternatives.map(|part| self.validate(part, value)).collect();
        if !results.is_empty() && results.iter().all(Result::is_err) {
            return Err(format!("no alternative matches: {results:?}"));
        }
        let has_type = |name: &Value| match value {
            Value::Null => name == "null",
            Value::Bool(_) => name == "boolean",
            Value::Number(number) => name == "number" || (name == "integer" && !number.is_f64()),
            Value::String(_) => name == "string",
            Value::Array(_) => name == "array",
            Value::Object(_) => name == "object",
        };
        let types = &schema["type"];
        if !(types.is_null() || has_type(types) || elements(types).any(has_type)) {
            return Err(format!("{value} is not of type {types}"));
        }
        if schema["enum"].as_array().is_some_and(|allowed| !allowed.contains(value)) {
            return Err(format!("{value} is not one of {}", schema["enum"]));
        }
        for name in elements(&schema["required"]).filter(|_| !self.has_columns) {
            if value.is_object() && value.get(name.as_str().unwrap()).is_none() {
                return Err(format!("{name} is missing"));
            }
        }
        for (name, field) in fields(value) {
            let property = schema["properties"].get(name);
            if let Some(property) = property.or_else(|| schema.get("additionalProperties")) {
                self.validate(property, field).map_err(|error| format!("{name}: {error}"))?;
            }
        }
        let Some(items) = schema.get("items") else { return Ok(()) };
        elements(value).try_for_each(|item| self.validate(items, item))
    }
}

/// Finds the operation for a path below `/api/`. As in the router, fixed segments take precedence.
fn find_operation<'a>(description: &'a Value, method: &str, path: &str) -> Option<&'a Value> {
    let segments: Vec<&str> = path.strip_suffix('/').unwrap_or(path).split('/').collect();
    let candidates = fields(&description["paths"]).filter_map(|(template, item)| {
        let parts: Vec<&str> = template.split('/').skip(1).collect();
        let is_match = parts.len() == segments.len()
            && parts
                .iter()
                .zip(&segments)
                .all(|(part, text)| part.starts_with('{') || part == text);
        is_match.then(|| (parts.iter().map(|part| part.starts_with('{')).collect::<Vec<_>>(), item))
    });
    candidates.min_by(|left, right| left.0.cmp(&right.0))?.1.get(method.to_lowercase())
}

/// Checks the status, content type and body of a response, if its operation is documented.
pub(crate) async fn check_response(
    method: &str,
    target: &str,
    response: &TestResponse,
) -> Result<(), String> {
    let description = description().await;
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let Some(operation) = find_operation(description, method, path) else { return Ok(()) };
    let described = operation["responses"].get(response.status.to_string());
    if described.is_none() && response.status == 404 {
        // The test's configuration may serve the API at another path.
        return Ok(());
    }
    let described = described.ok_or_else(|| format!("unexpected status {}", response.status))?;
    if described["content"].is_null() && response.text.is_empty() {
        return Ok(());
    }
    let header = response.headers.get("content-type").and_then(|value| value.to_str().ok());
    let media_type = header.and_then(|header| header.split(';').next()).unwrap_or_default();
    let content = described["content"].get(media_type);
    let content = content.ok_or_else(|| format!("unexpected content type {media_type:?}"))?;
    if media_type != "application/json" || response.headers.contains_key("content-encoding") {
        return Ok(());
    }
    let validator = Validator { description, has_columns: query.contains("columns=") };
    validator.validate(&content["schema"], &response.json)
}

/// Fills a path template with the examples of its parameters.
fn example_path(template: &str, operation: &Value) -> String {
    let mut path = template.trim_start_matches('/').to_owned();
    for parameter in elements(&operation["parameters"]).filter(|item| item["in"] == "path") {
        let is_node = parameter["name"] == "node";
        let example = if is_node { LOCAL_NAME } else { parameter["example"].as_str().unwrap() };
        let encoded = utf8_percent_encode(example, NON_ALPHANUMERIC).to_string();
        path = path.replace(&format!("{{{}}}", parameter["name"].as_str().unwrap()), &encoded);
    }
    path
}

#[tokio::test]
async fn responses_that_differ_from_the_description_are_detected() {
    let api = test_api();
    api.put("queues/%2F/q", json!({})).await;
    let mut response = api.get("queues?page=1").await;
    response.json["items"][0]["messages"] = json!("many");
    let error = check_response("GET", "queues?page=1", &response).await.unwrap_err();
    assert!(error.contains("is not of type"), "{error}");

    let mut response = api.get("queues/%2F/q?columns=name").await;
    let error = check_response("GET", "queues/%2F/q", &response).await.unwrap_err();
    assert!(error.contains("is missing"), "{error}");
    response.status = 500;
    let error = check_response("GET", "queues/%2F/q", &response).await.unwrap_err();
    assert_eq!(error, "unexpected status 500");
}

#[tokio::test]
async fn references_resolve_and_examples_match_their_schemas() {
    let description = description().await;
    let validator = Validator { description, has_columns: false };
    let mut pending = vec![description];
    while let Some(value) = pending.pop() {
        resolve(description, value);
        for example in elements(&value["examples"]) {
            assert_eq!(validator.validate(value, example), Ok(()), "{example}");
        }
        pending.extend(elements(value).chain(fields(value).map(|(_, field)| field)));
    }
}

#[tokio::test]
async fn examples_create_objects_whose_responses_match_the_description() {
    let (api, description) = (test_api(), description().await);
    for (method, template) in [
        ("put", "/vhosts/{vhost}"),
        ("put", "/users/{user}"),
        ("put", "/permissions/{vhost}/{user}"),
        ("put", "/exchanges/{vhost}/{exchange}"),
        ("put", "/topic-permissions/{vhost}/{user}"),
        ("put", "/queues/{vhost}/{name}"),
        ("post", "/bindings/{vhost}/e/{source}/q/{queue}"),
        ("post", "/exchanges/{vhost}/{exchange}/publish"),
        ("post", "/queues/{vhost}/{name}/get"),
        ("put", "/policies/{vhost}/{name}"),
        ("put", "/parameters/{component}/{vhost}/{name}"),
        ("put", "/global-parameters/{name}"),
        ("put", "/vhost-limits/{vhost}/{name}"),
        ("put", "/user-limits/{user}/{name}"),
        ("put", "/nodes/{node}/config/{key}"),
    ] {
        let operation = &description["paths"][template][method];
        let schema = &operation["requestBody"]["content"]["application/json"]["schema"];
        let body = resolve(description, schema).unwrap()["examples"][0].to_string();
        let path = example_path(template, operation);
        let response = api.send(&method.to_uppercase(), &path, &[], body).await;
        assert!(response.status < 300, "{method} {path}: {}", response.text);
    }
    api.node.add_connection(50_000);
    for (template, item) in fields(&description["paths"]) {
        let Some(operation) = item.get("get") else { continue };
        for query in ["", "?page=1", "?columns=name", "?disable_stats=true"] {
            api.get(&(example_path(template, operation) + query)).await;
        }
    }
}
