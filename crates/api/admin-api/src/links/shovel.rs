//! Validates the definition of a shovel.

use std::time::Duration;

use amq_protocol_types::{AMQPValue, FieldTable};
use message::properties::Properties;
use serde_json::{Map, Value};

use super::fields::{
    Convert, DEFAULT_DELIVERY_LIMIT, DEFAULT_PREFETCH, DEFAULT_RECONNECT_DELAY, Fields,
    MIN_RECONNECT_DELAY, UNREACHABLE_DELIVERY_LIMIT, boolean, count, is_no_ack_mode, nonempty_name,
    object, prefetch, refuse_unknown, seconds,
};
use super::uri::DEFAULT_VHOST;
use super::{
    DeleteAfter, DestinationSpec, EndpointUri, LinkSpec, Origin, QueueTarget, STREAM_OFFSET,
    SourceSpec, Target,
};
use crate::from_json;

/// The properties that a shovel can replace: all but the headers.
const PROPERTIES: [&str; 13] = [
    "app_id",
    "cluster_id",
    "content_encoding",
    "content_type",
    "correlation_id",
    "delivery_mode",
    "expiration",
    "message_id",
    "priority",
    "reply_to",
    "timestamp",
    "type",
    "user_id",
];

impl LinkSpec {
    /// Validates the `value` of the shovel parameter `name`. Null values count as absent.
    ///
    /// # Errors
    /// Returns the first problem, in RabbitMQ's words where it has the same check.
    pub fn of_shovel(name: &str, definition: &Value) -> Result<Self, String> {
        if name.is_empty() || name.len() > usize::from(u8::MAX) {
            return Err("the name of a shovel must have 1 to 255 bytes".to_owned());
        }
        let mut fields = Fields::new(name, definition)?;
        fields.take("src-protocol", protocol)?;
        fields.take("dest-protocol", protocol)?;
        let source = fields.source()?;
        let destination = fields.destination(&source)?;
        let is_no_ack = fields.take("ack-mode", is_no_ack_mode)? == Some(true);
        if is_no_ack && matches!(source.delete_after, DeleteAfter::Count(_)) {
            return Err("Cannot specify 'no-ack' and numerical 'delete-after'".to_owned());
        }
        let delay = fields.take("reconnect-delay", seconds)?.unwrap_or(DEFAULT_RECONNECT_DELAY);
        let reconnect_delay = (!delay.is_zero()).then_some(delay.max(MIN_RECONNECT_DELAY));
        // RabbitMQ's plugins mark their own shovels with these. They have no effect here.
        fields.take("internal", boolean)?;
        fields.take("internal_owner", object)?;
        fields.finish()?;
        let spec =
            Self { source, destination, reconnect_delay, is_on_demand: false, hop_filter: None };
        if spec.is_loop() {
            return Err("the source and the destination are the same queue".to_owned());
        }
        Ok(spec)
    }

    /// The URIs of the source, followed by those of the destination.
    pub fn uris(&self) -> impl Iterator<Item = &EndpointUri> {
        self.source.uris.iter().chain(&self.destination.uris)
    }

    /// Whether the shovel could publish directly to the local queue from which it consumes.
    fn is_loop(&self) -> bool {
        let Origin::Queue(source) = &self.source.origin else { return false };
        let destination = match &self.destination.target {
            Target::Queue { queue, .. } => &queue.name,
            Target::Exchange { name: Some(name), routing_key: Some(key) } if name.is_empty() => key,
            // Each message would be routed as it was into the source.
            Target::Exchange { name: None, routing_key: None } => &source.name,
            Target::Exchange { .. } => return false,
        };
        let is_destination = |from: &EndpointUri| {
            self.destination.uris.iter().any(|to| to.remote.is_none() && to.vhost == from.vhost)
        };
        source.name == *destination
            && self.source.uris.iter().any(|from| from.remote.is_none() && is_destination(from))
    }
}

impl Fields<'_> {
    /// Takes `SIDE-KEY`, or else its legacy alias `KEY`.
    fn take_aliased<T>(
        &mut self,
        side: &str,
        key: &str,
        convert: Convert<T>,
    ) -> Result<Option<T>, String> {
        let legacy = self.take(key, convert)?;
        Ok(self.take(&format!("{side}-{key}"), convert)?.or(legacy))
    }

    /// Takes the queue of one side, and the arguments, which may be given without a queue.
    fn queue(&mut self, side: &str) -> Result<(Option<QueueTarget>, FieldTable), String> {
        let arguments_key = format!("{side}-queue-args");
        let arguments = self.take(&arguments_key, object)?.unwrap_or_default();
        let arguments =
            from_json::table(&arguments).map_err(|error| format!("{arguments_key}: {error}"))?;
        let is_predeclared = self.take(&format!("{side}-predeclared"), boolean)? == Some(true);
        let name = self.take(&format!("{side}-queue"), nonempty_name)?;
        let declared = (!is_predeclared).then(|| arguments.clone());
        Ok((name.map(|name| QueueTarget { name, arguments: declared }), arguments))
    }

    fn source(&mut self) -> Result<SourceSpec, String> {
        let binding_key = self.take("src-exchange-key", from_json::short_string)?;
        let (queue, mut arguments) = self.queue("src")?;
        let mut default_limit = DEFAULT_DELIVERY_LIMIT;
        let origin = match (queue, self.take("src-exchange", nonempty_name)?) {
            (Some(queue), None) => Origin::Queue(queue),
            (None, Some(name)) => {
                if !arguments.contains_key("x-queue-type") {
                    arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
                    if !arguments.contains_key("x-delivery-limit") {
                        default_limit = UNREACHABLE_DELIVERY_LIMIT;
                        arguments.insert("x-delivery-limit".into(), default_limit.into());
                    }
                }
                Origin::Exchange { name, binding_key: binding_key.unwrap_or_default(), arguments }
            }
            (None, None) => return Err("Must specify 'src-exchange' or 'src-queue'".to_owned()),
            (Some(_), Some(_)) => {
                return Err("Cannot specify 'src-exchange' and 'src-queue'".to_owned());
            }
        };
        let mut arguments = self.take("src-consumer-args", object)?.unwrap_or_default();
        // RabbitMQ's "Move messages" form adds this key for any type of queue.
        arguments.retain(|key, value| key != STREAM_OFFSET || value.as_str() != Some(""));
        let consumer_tag = self.take("src-consumer-name", from_json::short_string)?;
        let limit = self.take_aliased("src", "delete-after", delete_after)?;
        let delivery_limit = self.take("src-delivery-limit", from_json::integer)?;
        check_stream_source(&origin, &arguments, limit)?;
        Ok(SourceSpec {
            uris: self.uris("src-uri", DEFAULT_VHOST)?,
            origin,
            prefetch: self
                .take_aliased("src", "prefetch-count", prefetch)?
                .unwrap_or(DEFAULT_PREFETCH),
            delivery_limit: delivery_limit.unwrap_or(default_limit).try_into().ok(),
            may_be_auto_delete: self.take("src-auto-delete", boolean)? != Some(false),
            keeps_messages: self.take("src-keep-messages", boolean)? == Some(true),
            may_be_stream: true,
            reports_backlog: false,
            consumer_tag: consumer_tag
                .filter(|tag| !tag.is_empty())
                .unwrap_or_else(|| "shovel".into()),
            consumer_arguments: from_json::table(&arguments)
                .map_err(|error| format!("src-consumer-args: {error}"))?,
            delete_after: limit.unwrap_or_default(),
            delete_after_duration: self.take_aliased("src", "delete-after-duration", lifetime)?,
        })
    }

    fn destination(&mut self, source: &SourceSpec) -> Result<DestinationSpec, String> {
        let keeps_route = self.take("dest-keep-route", boolean)? == Some(true);
        let routing_key = self.take("dest-exchange-key", from_json::short_string)?;
        let exchange = self.take("dest-exchange", from_json::short_string)?;
        let target = match (self.queue("dest")?.0, exchange) {
            (Some(queue), None) => Target::Queue { queue, keeps_route },
            (None, name) => Target::Exchange { name, routing_key },
            (Some(_), Some(_)) => {
                return Err("Cannot specify 'dest-exchange' and 'dest-queue'".to_owned());
            }
        };
        let uris = self.uris("dest-uri", DEFAULT_VHOST)?;
        let is_local_queue =
            matches!(target, Target::Queue { .. }) && uris.iter().all(|uri| uri.remote.is_none());
        if keeps_route && !is_local_queue {
            let reason = "'dest-keep-route' needs 'dest-queue' and a 'dest-uri' without a host";
            return Err(reason.to_owned());
        }
        let forward = self.take_aliased("dest", "add-forward-headers", boolean)?;
        let timestamp = self.take_aliased("dest", "add-timestamp-header", boolean)?;
        let replaced = self.take_aliased("dest", "publish-properties", properties)?;
        let replaced = replaced.unwrap_or_default();
        // This cluster has checked the user IDs of its own messages, which also vouch for the rest.
        let is_content =
            |key: &String| !matches!(&**key, "delivery_mode" | "priority" | "expiration");
        Ok(DestinationSpec {
            uris,
            target,
            is_mandatory: true,
            trusts_user_id: !source.is_remote() && !replaced.keys().any(is_content),
            add_forward_headers: forward == Some(true),
            add_timestamp_header: timestamp == Some(true),
            publish_properties: replaced,
        })
    }
}

/// Checks the consumer `arguments` and other keys that have restrictions with a stream as source.
fn check_stream_source(
    origin: &Origin,
    arguments: &Map<String, Value>,
    limit: Option<DeleteAfter>,
) -> Result<(), String> {
    let Some(offset) = arguments.get(STREAM_OFFSET) else {
        return Ok(());
    };
    let is_valid = offset.is_i64()
        || offset.as_str().is_some_and(|text| {
            matches!(text, "first" | "last" | "next") || metadata::interval::parse(text).is_some()
        });
    let reason = if !is_valid {
        "x-stream-offset should be \"first\", \"last\", \"next\", an integer or an interval \
         such as \"1h\""
    } else if matches!(origin, Origin::Exchange { .. }) {
        "x-stream-offset needs a stream as 'src-queue'"
    } else if limit == Some(DeleteAfter::QueueLength) {
        "'queue-length' cannot be used with a stream, whose length is not the number of messages \
         to read; set 'src-delete-after' to a number, or use 'src-delete-after-duration'"
    } else if arguments.get("x-stream-automatic-offset-tracking").is_some_and(|on| *on != false) {
        "a shovel saves its own offset; remove x-stream-automatic-offset-tracking"
    } else {
        return Ok(());
    };
    Err(reason.to_owned())
}

fn protocol(key: &str, value: &Value) -> Result<(), String> {
    match value.as_str() {
        Some("amqp091" | "local") => Ok(()),
        Some("amqp10") => Err(format!("{key}: AMQP 1.0 is not supported; use amqp091")),
        _ => Err(format!("{key} should be one of [amqp091,local]")),
    }
}

fn delete_after(key: &str, value: &Value) -> Result<DeleteAfter, String> {
    match value.as_str() {
        Some("never") => Ok(DeleteAfter::Never),
        Some("queue-length") => Ok(DeleteAfter::QueueLength),
        _ => count(key, value).map(DeleteAfter::Count).map_err(|_| {
            format!(
                "{key} should be a number greater than or equal to 0, \"never\" or \"queue-length\""
            )
        }),
    }
}

fn lifetime(key: &str, value: &Value) -> Result<Duration, String> {
    let duration = seconds(key, value)?;
    if duration.is_zero() { Err(format!("{key} should be greater than 0")) } else { Ok(duration) }
}

fn properties(key: &str, value: &Value) -> Result<Map<String, Value>, String> {
    let fields = object(key, value)?;
    refuse_unknown(key, fields.iter().filter(|(name, _)| !PROPERTIES.contains(&name.as_str())))?;
    let encoded =
        from_json::properties(&fields, None).map_err(|error| format!("{key}: {error}"))?;
    // The destination would refuse every message.
    let parsed = Properties::parse(&encoded).map_err(|error| format!("{key}: {error}"))?;
    if let Some(text) = parsed.expiration
        && String::from_utf8_lossy(text).parse::<u64>().is_err()
    {
        return Err(format!("{key}: expiration should be a number of milliseconds"));
    }
    Ok(fields)
}
