//! Shovels from a node's configuration. They are like dynamic ones, and can also declare objects.

use admin_api::from_json;
use admin_api::links::{EndpointUri, LinkSpec, STATIC_SHOVEL};
use client_api::request::{Binding, ExchangeDeclare, QueueDeclare};
use metadata::objects::parameter::Parameter;
use serde_json::{Value, json};

use crate::context::LinkContext;
use crate::control::{Control, Operation};
use crate::endpoint::EndpointResult;

/// Validates a shovel, and gives it the form of a dynamic one.
///
/// `shovel` has the keys of a dynamic one in `definition`. In `source` and `destination`, it has the
/// declarations of each end: the name of an AMQP method with its fields. It is listed in the virtual host
/// of a local end, or else in `default_vhost`.
///
/// # Errors
/// The text names the shovel, and contains no credentials.
pub fn parameter(name: &str, mut shovel: Value, default_vhost: &str) -> Result<Parameter, String> {
    let invalid = |reason: String| format!("static shovel '{name}' is invalid: {reason}");
    let mut named = shovel.clone();
    resolve_names(&mut named, "own");
    let spec = LinkSpec::of_shovel(name, &named["definition"]).map_err(invalid)?;
    for end in ["source", "destination"] {
        operations(&named[end]).map_err(invalid)?;
    }
    // Nodes agree on the lock, and keep a position in a stream, while the shovel has the same source.
    let uris: Vec<String> = spec.source.uris.iter().map(ToString::to_string).collect();
    let source = json!([uris, shovel["definition"]["src-queue"]]);
    shovel["revision"] = json!(crc32fast::hash(source.to_string().as_bytes()));
    let vhost =
        spec.uris().find(|uri| uri.remote.is_none()).map_or(default_vhost, |uri| &uri.vhost);
    Ok(Parameter {
        component: STATIC_SHOVEL.into(),
        vhost: vhost.into(),
        name: name.into(),
        value: shovel,
    })
}

/// Replaces a source queue that the broker would name with a durable one, which keeps its messages while
/// the shovel reconnects. The cluster's ID tells the queues of two sites apart, whose names may be equal.
pub(crate) fn name_own_queue(shovel: &Parameter, cluster_id: &Value) -> Parameter {
    let hash = crc32fast::hash(format!("{cluster_id}{}", shovel.name).as_bytes());
    let mut shovel = shovel.clone();
    resolve_names(&mut shovel.value, &format!("shovel.{:.50}.{hash:08x}", shovel.name));
    shovel
}

/// As in AMQP, an empty name stands for the queue that was declared last, and so does an empty key beside it.
fn resolve_names(shovel: &mut Value, own_name: &str) {
    let is_empty = |value: &Value| value.as_str().is_none_or(str::is_empty);
    let mut last = Value::Null;
    for end in ["destination", "source"] {
        last = "".into();
        for fields in shovel[end].as_array_mut().into_iter().flatten() {
            if fields["method"] == "queue.declare" {
                if is_empty(&fields["queue"]) && end == "source" {
                    *fields = json!({"method": "queue.declare", "queue": own_name, "durable": true, "arguments": fields["arguments"]});
                }
                last = fields["queue"].clone();
            } else if is_empty(&fields["queue"]) {
                fields["queue"] = last.clone();
                if fields["method"] == "queue.bind" && is_empty(&fields["routing_key"]) {
                    fields["routing_key"] = last.clone();
                }
            }
        }
    }
    if shovel["definition"]["src-queue"] == "" {
        shovel["definition"]["src-queue"] = last;
    }
}

/// Performs the declarations of one `end`, if it has any.
pub(crate) async fn declare(
    cx: &LinkContext,
    shovel: &Parameter,
    end: &str,
    uri: &EndpointUri,
) -> EndpointResult {
    let operations = operations(&shovel.value[end])?;
    if operations.is_empty() {
        return Ok(());
    }
    let mut control = Control::open(cx, end, uri).await?;
    for operation in operations {
        control.perform(operation).await?;
    }
    control.close().await;
    Ok(())
}

fn operations(declarations: &Value) -> Result<Vec<Operation>, String> {
    declarations.as_array().into_iter().flatten().map(operation).collect()
}

fn operation(fields: &Value) -> Result<Operation, String> {
    let text = |key: &str, default: &str| {
        fields
            .get(key)
            .map_or_else(|| Ok(default.to_owned()), |value| from_json::short_string(key, value))
    };
    let flag = |key: &str| fields[key] == true;
    let (passive, durable, auto_delete) = (flag("passive"), flag("durable"), flag("auto_delete"));
    let arguments =
        fields["arguments"].as_object().map(from_json::table).transpose()?.unwrap_or_default();
    let (channel, routing_key) = (0, text("routing_key", "")?);
    Ok(match &*text("method", "")? {
        "exchange.declare" => {
            let (exchange, kind, internal) =
                (text("exchange", "")?, text("type", "direct")?, flag("internal"));
            Operation::Exchange(ExchangeDeclare {
                channel,
                exchange,
                kind,
                passive,
                durable,
                auto_delete,
                internal,
                arguments,
            })
        }
        "queue.declare" if !flag("exclusive") && !text("queue", "")?.is_empty() => {
            let queue = text("queue", "")?;
            Operation::Queue(QueueDeclare {
                channel,
                queue,
                passive,
                durable,
                exclusive: false,
                auto_delete,
                arguments,
            })
        }
        "queue.bind" => {
            let (source, destination) = (text("exchange", "")?, text("queue", "")?);
            Operation::Bind(Binding {
                channel,
                source,
                destination,
                to_queue: true,
                routing_key,
                arguments,
            })
        }
        "exchange.bind" => {
            let (source, destination) = (text("source", "")?, text("destination", "")?);
            Operation::Bind(Binding {
                channel,
                source,
                destination,
                to_queue: false,
                routing_key,
                arguments,
            })
        }
        method => {
            return Err(format!(
                "this {method} is not supported; a shovel can declare and bind exchanges, and named queues \
                 that are not exclusive"
            ));
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_names_are_resolved_and_own_queues_differ() {
        let declarations = |queue| json!([{"method": "queue.declare", "queue": queue}, {"method": "queue.bind", "exchange": "x"}]);
        let shovel = json!({
            "definition": {"src-uri": "amqp://far", "src-queue": "", "dest-uri": "amqp://"},
            "source": declarations(""), "destination": declarations("in"),
        });
        let named = |suffix: &str, cluster: &str| {
            let shovel = parameter(&("long".repeat(20) + suffix), shovel.clone(), "/").unwrap();
            name_own_queue(&shovel, &cluster.into()).value
        };
        let [own, other_shovel, other_site] = [named("a", "1"), named("b", "1"), named("a", "2")];
        assert_eq!(
            own["destination"][1],
            json!({"method": "queue.bind", "exchange": "x", "queue": "in", "routing_key": "in"})
        );
        assert_eq!(own["source"][1]["queue"], own["definition"]["src-queue"]);
        assert!(
            own["definition"] != other_shovel["definition"]
                && own["definition"] != other_site["definition"]
        );
    }
}
