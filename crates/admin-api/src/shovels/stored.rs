//! Converts between shovels and the runtime parameters that store them.

use metadata::objects::parameter::Parameter;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{COMPONENT, EndpointUri, STREAM_OFFSET, StoredShovel};

impl StoredShovel {
    /// Creates the shovel that replaces `previous`, at `now_ms` since the Unix epoch. An unchanged
    /// definition keeps its revision, so that a repeated import does not copy a stream again.
    pub fn new(
        definition: Value,
        owner: Option<String>,
        previous: Option<&Self>,
        now_ms: u64,
    ) -> Self {
        let has_offset = !definition["src-consumer-args"][STREAM_OFFSET].is_null();
        let revision = has_offset.then(|| match previous {
            Some(Self { definition: old, revision: Some(revision), .. }) => {
                if *old == definition {
                    *revision
                } else {
                    now_ms.max(revision.saturating_add(1))
                }
            }
            _ => now_ms,
        });
        Self { definition, owner, revision }
    }

    /// Reads [`Self::revision`] without copying the definition.
    pub fn revision_of(parameter: &Parameter) -> Option<u64> {
        parameter.value["revision"].as_u64()
    }

    /// Returns `None` for a parameter of another component, or with a malformed value.
    pub fn from_parameter(parameter: &Parameter) -> Option<Self> {
        if &*parameter.component != COMPONENT {
            return None;
        }
        Self::deserialize(&parameter.value).ok()
    }

    pub fn into_parameter(self, vhost: &str, name: &str) -> Parameter {
        let mut value = json!({"owner": self.owner});
        value["definition"] = self.definition;
        if let Some(revision) = self.revision {
            value["revision"] = revision.into();
        }
        Parameter { component: COMPONENT.into(), vhost: vhost.into(), name: name.into(), value }
    }

    /// Returns the definition without the credentials and query parameters of its URIs.
    pub fn redacted_definition(&self) -> Value {
        let mut definition = self.definition.clone();
        for key in ["src-uri", "dest-uri"] {
            match definition.get_mut(key) {
                Some(Value::Array(uris)) => uris.iter_mut().for_each(redact),
                Some(uri) => redact(uri),
                None => {}
            }
        }
        definition
    }
}

fn redact(uri: &mut Value) {
    let parsed = uri.as_str().and_then(|text| text.parse::<EndpointUri>().ok());
    *uri = Value::String(parsed.map_or_else(|| "(invalid)".to_owned(), |uri| uri.to_string()));
}
