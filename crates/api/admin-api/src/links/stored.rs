//! Converts between shovels and the runtime parameters that store them.

use metadata::objects::parameter::Parameter;
use serde::Deserialize;
use serde_json::{Value, json};

use super::uri::DEFAULT_VHOST;
use super::{EndpointUri, LinkSpec, Owner, SHOVEL, STATIC_SHOVEL, StoredShovel};

impl StoredShovel {
    /// Creates the shovel that replaces `previous`, at `now_ms` since the Unix epoch. It keeps its
    /// revision, and thus its position, unless the source changes.
    pub fn new(
        definition: Value,
        owner: Option<Owner>,
        previous: Option<&Self>,
        now_ms: u64,
    ) -> Self {
        let source = |value: &Value| Some(LinkSpec::of_shovel(SHOVEL, value).ok()?.source);
        let has_same_source = |old: &Value| {
            let sources = source(old).zip(source(&definition));
            *old == definition || sources.is_some_and(|(old, new)| old.is_same_source(&new))
        };
        let (revision, restored_position) = match previous {
            Some(old) if has_same_source(&old.definition) => (old.revision, old.restored_position),
            Some(old) => (now_ms.max(old.revision.saturating_add(1)), None),
            None => (now_ms, None),
        };
        let restored_queue = previous.and_then(|old| old.restored_queue.clone());
        Self { definition, owner, revision, restored_position, restored_queue }
    }

    /// Returns `None` for a parameter of another component, or with a malformed value.
    pub fn from_parameter(parameter: &Parameter) -> Option<Self> {
        if ![SHOVEL, STATIC_SHOVEL].contains(&&*parameter.component) {
            return None;
        }
        Self::deserialize(&parameter.value).ok()
    }

    pub fn into_parameter(self, vhost: &str, name: &str) -> Parameter {
        let value = json!(self);
        Parameter { component: SHOVEL.into(), vhost: vhost.into(), name: name.into(), value }
    }
}

/// Returns the definition of a shovel or an upstream without the credentials and query parameters of
/// its URIs.
pub fn redacted_definition(parameter: &Parameter) -> Value {
    let mut definition = parameter.value["definition"].clone();
    for (key, vhost) in
        [("src-uri", DEFAULT_VHOST), ("dest-uri", DEFAULT_VHOST), ("uri", &parameter.vhost)]
    {
        let redact = |uri: &mut Value| {
            let parsed = uri.as_str().and_then(|text| EndpointUri::parse(text, vhost).ok());
            *uri = parsed.map_or_else(|| "(invalid)".to_owned(), |uri| uri.to_string()).into();
        };
        match definition.get_mut(key) {
            Some(Value::Array(uris)) => uris.iter_mut().for_each(redact),
            Some(uri) => redact(uri),
            None => {}
        }
    }
    definition
}
