//! Journals on disk, and the bodies of responses.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use journal::disk::real::RealDisk;
use journal::journal::Journal;
use journal::listener::NoopListener;
use journal::op::{Op, Payload, PutClass, RecordMeta};
use journal::options::Options;
use model::id::{KeyspaceId, Seq};
use serde_json::{Value, json};
use utoipa::ToSchema;

use crate::mock_node::CannedResponse;

/// Creates a cleanly closed journal with `count` records in one keyspace.
pub(crate) fn journal_with_records(directory: &Path, count: u64) {
    let options = Options { segment_bytes: 1 << 20, ..Options::new(directory) };
    let (journal, recovery) = Journal::open(options, Arc::new(RealDisk), Arc::new(NoopListener))
        .expect("an empty directory");
    drop(recovery);
    let put = |seq| Op::Put {
        keyspace: KeyspaceId(1024),
        seq: Seq(seq),
        class: PutClass::Bulk,
        meta: RecordMeta::default(),
        payload: Payload::Bytes(Bytes::from_static(b"payload")),
    };
    journal.submit((1..=count).map(put).collect());
    journal.close().expect("a working disk");
}

/// A response with a `T` or a list of them. The required fields that `body` lacks are zero or empty.
pub(crate) fn ok<T: ToSchema>(body: &str) -> CannedResponse {
    let mut schemas = Vec::new();
    T::schemas(&mut schemas);
    let schemas = schemas.into_iter().map(|(name, schema)| (name, json!(schema))).collect();
    let (mut body, schema) = (serde_json::from_str(body).expect("JSON"), json!(T::schema()));
    match &mut body {
        Value::Array(items) => items.iter_mut().for_each(|item| fill(item, &schema, &schemas)),
        body => fill(body, &schema, &schemas),
    }
    (200, body.to_string().leak())
}

fn fill(value: &mut Value, schema: &Value, schemas: &Value) {
    let list = |key: &str| schema[key].as_array().into_iter().flatten();
    if let Some((_, name)) = schema["$ref"].as_str().and_then(|path| path.rsplit_once('/')) {
        return fill(value, &schemas[name], schemas);
    }
    // A node that is not running has no details.
    let alternative = list("oneOf").find(|part| part["type"] != "null");
    for part in list("allOf").chain(alternative.filter(|_| value["running"] != false)) {
        fill(value, part, schemas);
    }
    match (value, schema["type"].as_str()) {
        (value @ Value::Null, Some(kind)) => {
            let zero = json!({"string": "", "boolean": false, "array": [], "object": {}});
            *value = list("enum").next().or(zero.get(kind)).cloned().unwrap_or(0.into());
            fill(value, schema, schemas);
        }
        (Value::Array(items), _) => {
            for item in items {
                fill(item, &schema["items"], schemas);
            }
        }
        (Value::Object(fields), _) => {
            for (name, field) in schema["properties"].as_object().into_iter().flatten() {
                let is_given = fields.get(name).is_some_and(|value| !value.is_null());
                if is_given || list("required").any(|required| required == name) {
                    fill(fields.entry(name).or_insert(Value::Null), field, schemas);
                }
            }
        }
        _ => {}
    }
}
