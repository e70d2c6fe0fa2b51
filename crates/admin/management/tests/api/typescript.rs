//! Generates the types of the web console from the API description.

use std::fmt::Write as _;

use serde_json::Value;

use crate::description::{description, elements, fields};

const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/console/src/api/types.ts");

const HEADER: &str = "// Generated from the bodies of the HTTP API by `make fix`. Do not edit.\n";

fn to_type(schema: &Value) -> String {
    let join = |types: Vec<String>| types.join(" | ");
    if let Some((_, name)) = schema["$ref"].as_str().and_then(|path| path.rsplit_once('/')) {
        name.to_owned()
    } else if schema["enum"].is_array() {
        join(elements(&schema["enum"]).map(Value::to_string).collect())
    } else if schema["oneOf"].is_array() {
        join(elements(&schema["oneOf"]).map(to_type).collect())
    } else if schema["type"].is_array() {
        join(elements(&schema["type"]).map(|kind| of_kind(kind, schema)).collect())
    } else {
        of_kind(&schema["type"], schema)
    }
}

fn of_kind(kind: &Value, schema: &Value) -> String {
    match kind.as_str() {
        Some("integer") => "number".to_owned(),
        Some("array") => format!("Array<{}>", to_type(&schema["items"])),
        Some("object") => format!("Record<string, {}>", to_type(&schema["additionalProperties"])),
        other => other.unwrap_or("unknown").to_owned(),
    }
}

fn declare(text: &mut String, name: &str, schema: &Value) -> std::fmt::Result {
    if schema.get("properties").is_none() {
        return writeln!(text, "\nexport type {name} = {};", to_type(schema));
    }
    writeln!(text, "\nexport interface {name} {{")?;
    for (key, field) in fields(&schema["properties"]) {
        let mark = if elements(&schema["required"]).any(|name| name == key) { "" } else { "?" };
        let quote = if key.contains([' ', '-']) { "\"" } else { "" };
        writeln!(text, "  {quote}{key}{quote}{mark}: {};", to_type(field))?;
    }
    writeln!(text, "}}")
}

#[tokio::test]
async fn types_of_the_console_are_current() {
    let mut text = HEADER.to_owned();
    for (name, schema) in fields(&description().await["components"]["schemas"]) {
        declare(&mut text, name, schema).unwrap();
    }
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(PATH, &text).unwrap();
    }
    assert!(std::fs::read_to_string(PATH).unwrap() == text, "{PATH} is outdated; run make fix");
}
