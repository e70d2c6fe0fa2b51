//! Translates RabbitMQ's static shovels into the keys of dynamic ones, with their declarations.
//!
//! Errors name keys but no values, which may contain passwords.

use metadata::objects::parameter::Parameter;
use serde_json::{Map, Value, json};

use super::terms::Term::{List, Text};
use super::terms::{self, SYNTAX_ERROR, Term};

/// Parses the value of `shovels`, in the form of RabbitMQ 3.7 and later or in the older one.
pub(crate) fn parse(text: &str, default_vhost: &str) -> Result<Vec<Parameter>, String> {
    let list = terms::parse(text).map_err(|_| SYNTAX_ERROR)?;
    let shovel = |(name, settings): (&str, &Term)| {
        let mut shovel = json!({"definition": {"src-predeclared": true}});
        add(&mut shovel, None, settings)
            .map_err(|reason| format!("static shovel '{name}' is invalid: {reason}"))?;
        links::static_shovel::parameter(name, shovel, default_vhost)
    };
    pairs(&list)?.into_iter().map(shovel).collect()
}

/// The entries of a property list, in which a single word stands for `{word, true}`.
fn pairs(term: &Term) -> Result<Vec<(&str, &Term)>, String> {
    static TRUE: std::sync::LazyLock<Term> = std::sync::LazyLock::new(|| Text("true".to_owned()));
    let pairs = term.items().iter().map(|it| {
        it.text().map(|word| (word, &*TRUE)).or_else(|| it.pair().map(|it| (it.0, it.1)))
    });
    let pairs = pairs.collect::<Option<_>>().filter(|_| matches!(term, List(_)));
    pairs.ok_or_else(|| "expected a list of pairs, as in [{queue, <<\"orders\">>}]".to_owned())
}

/// Adds the settings of a shovel, or of its `end`.
fn add(shovel: &mut Value, end: Option<&str>, settings: &Term) -> Result<(), String> {
    let side = if end == Some("destination") { "dest" } else { "src" };
    for (key, term) in pairs(settings)? {
        let text = || term.text().ok_or_else(|| format!("{key} must be a single value"));
        let mut set = |key: &str, value: Value| shovel["definition"][key] = value;
        match (key, end) {
            ("source" | "sources", None) => add(shovel, Some("source"), term)?,
            ("destination" | "destinations", None) => add(shovel, Some("destination"), term)?,
            ("declarations", Some(end)) => {
                shovel[end] =
                    pairs(term)?.into_iter().map(declaration).collect::<Result<_, _>>()?;
            }
            ("protocol", Some(_)) => set(&format!("{side}-protocol"), text()?.into()),
            ("uris" | "brokers", Some(_)) => {
                set(&format!("{side}-uri"), term.items().iter().map(Term::text).collect());
            }
            ("broker", Some(_)) => set(&format!("{side}-uri"), text()?.into()),
            ("queue", None | Some("source")) => set("src-queue", text()?.into()),
            ("consumer_args", _) => set("src-consumer-args", arguments(term)?),
            (
                "prefetch_count"
                | "reconnect_delay"
                | "add_forward_headers"
                | "add_timestamp_header",
                _,
            ) => {
                set(&key.replace('_', "-"), literal(text()?));
            }
            ("ack_mode", None) => set("ack-mode", text()?.replace('_', "-").into()),
            ("publish_fields", _) => add(shovel, Some("destination"), term)?,
            ("exchange" | "dest_exchange", Some("destination")) => {
                set("dest-exchange", text()?.into());
            }
            ("routing_key" | "dest_routing_key", Some("destination")) => {
                set("dest-exchange-key", text()?.into());
            }
            ("publish_properties", _) => {
                let properties = pairs(term)?.into_iter().map(|(name, value)| {
                    let is_number = ["delivery_mode", "priority", "timestamp"].contains(&name);
                    (
                        name,
                        value.text().map_or(json!([]), |it| {
                            if is_number { literal(it) } else { it.into() }
                        }),
                    )
                });
                set("publish-properties", properties.collect());
            }
            // Every message is mandatory, and a static shovel cannot delete itself.
            ("mandatory", _) => {}
            ("delete_after", _) if text()? == "never" => {}
            _ if key.contains(':') => return Err("a URI is outside its list".to_owned()),
            _ => return Err(format!("{key:.40} is not supported here")),
        }
    }
    Ok(())
}

/// A number or a boolean if `text` is one.
fn literal(text: &str) -> Value {
    text.parse()
        .ok()
        .filter(|it: &Value| it.is_number() || it.is_boolean())
        .unwrap_or_else(|| text.into())
}

fn declaration((method, fields): (&str, &Term)) -> Result<Value, String> {
    let mut declaration = json!({ "method": method });
    for (key, term) in if fields.text().is_some() { Vec::new() } else { pairs(fields)? } {
        declaration[key] = match (key, term.text()) {
            ("arguments", None) => arguments(term)?,
            ("passive" | "durable" | "exclusive" | "auto_delete" | "internal", Some(text)) => {
                literal(text)
            }
            (
                "exchange" | "queue" | "type" | "routing_key" | "source" | "destination",
                Some(text),
            ) => text.into(),
            _ => return Err(format!("{method} has no field {key:.40} of this form")),
        };
    }
    Ok(declaration)
}

/// Converts a table, such as `[{<<"x-max-length">>, long, 1000}]`.
fn arguments(term: &Term) -> Result<Value, String> {
    let entry = |item: &Term| match item.items() {
        [Text(name), Text(kind), Text(value)] => Ok((
            name.clone(),
            if kind == "longstr" { value.clone().into() } else { literal(value) },
        )),
        _ => Err("an argument must be a name, a type and a single value".to_owned()),
    };
    term.items().iter().map(entry).collect::<Result<Map<_, _>, _>>().map(Value::Object)
}
