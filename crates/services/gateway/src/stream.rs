//! The rules for reading from a stream, with RabbitMQ's replies.

use amq_protocol_types::{AMQPValue, FieldTable};
use client_api::request::{Consume, Error, Flow};
use metadata::objects::queue::Queue;
use metadata::state::State;
use model::stream::{OffsetCommand, OffsetReply};
use model::version::V2;
use queue_shard::rpc::command::QueueCommand;
use queue_shard::rpc::response::Reply as QueueReply;
use stream_core::log::MAX_TRACKED_OFFSETS;
use stream_core::options::{
    ConsumerOptions, FILTER, OFFSET, PROPERTY_FILTER, SINGLE_ACTIVE, TRACKING,
};

use crate::Gateway;

fn describe(queue: &Queue) -> String {
    format!("queue '{}' in vhost '{}'", queue.name, queue.vhost)
}

/// Refuses `method`, which removes messages, with 540 if `queue` is a stream.
pub(crate) fn check_removal(queue: &Queue, method: &str) -> Result<(), Error> {
    if queue.kind.capabilities().destructive_reads {
        return Ok(());
    }
    let object = describe(queue);
    Err(Error::not_implemented(format!("{method} not supported by stream queues {object}")))
}

/// Refuses a stream offset for another type of queue with 406, as RabbitMQ does. A shovel learns the
/// type of a remote queue from this error.
pub(crate) fn refuse_offset(queue: &Queue, consume: &Consume) -> Result<(), Error> {
    let (object, kind) = (describe(queue), queue.kind);
    let has = |name: &str| consume.arguments.contains_key(name);
    if consume.flow == Flow::Link && [OFFSET, FILTER, PROPERTY_FILTER].into_iter().any(has) {
        let text = format!("{object} is a {kind} queue, but only streams support filters");
        return Err(Error::not_implemented(text));
    }
    if !has(OFFSET) {
        return Ok(());
    }
    let text = format!("invalid arg '{OFFSET}' for {object} of queue type rabbit_{kind}_queue");
    Err(Error::precondition(text))
}

/// Validates `basic.consume` on a stream: 540 without acknowledgements, and 406 for an invalid
/// argument or without a prefetch count.
pub(crate) fn check_consume(queue: &Queue, consume: &Consume) -> Result<ConsumerOptions, Error> {
    let object = describe(queue);
    if consume.arguments.contains_key("x-priority") {
        return Err(Error::precondition(format!(
            "invalid arg 'x-priority' for {object} of queue type rabbit_stream_queue"
        )));
    }
    let options = ConsumerOptions::parse(&consume.arguments).map_err(|invalid| {
        let (name, reason) = (invalid.name, invalid.reason);
        Error::precondition(format!("invalid arg '{name}' for {object}: {reason}"))
    })?;
    if consume.no_ack {
        let text = format!("automatic acknowledgement not supported by stream {object}");
        return Err(Error::not_implemented(text));
    }
    if consume.flow == Flow::Prefetch(0) {
        let text = format!("consumer prefetch count is not set for stream {object}");
        return Err(Error::precondition(text));
    }
    Ok(options)
}

/// Makes a single active consumer track its offset, from which its standby continues. Refuses one that
/// could have no standby with 406.
pub(crate) fn prepare_single_active(
    state: &State,
    queue: &Queue,
    consume: &mut Consume,
) -> Result<(), Error> {
    let Some(value) = consume.arguments.inner().get(SINGLE_ACTIVE) else { return Ok(()) };
    let problem = match value.as_bool() {
        Some(false) => return Ok(()),
        None => "expected a boolean",
        Some(true) if consume.tag.starts_with("amq.ctag-") => {
            "give the consumer and its standbys the same consumer tag"
        }
        Some(true) => {
            consume.arguments.insert(TRACKING.into(), true.into());
            return state.require_version(V2, "single active consumers of streams");
        }
    };
    let object = describe(queue);
    Err(Error::precondition(format!("invalid arg '{SINGLE_ACTIVE}' for {object}: {problem}")))
}

impl Gateway {
    /// Refuses to track a new tag during an alarm, with 406. Like messages, tracked offsets outlast
    /// their connection, so only the alarms bound their total size.
    pub(crate) async fn check_trackable(&mut self, queue: &Queue, tag: &str) -> Result<(), Error> {
        if self.cx.hold_of(queue).is_none_or(|cause| cause.reason.is_shortage()) {
            return Ok(());
        }
        let find = QueueCommand::Offsets(OffsetCommand::Find { name: tag.to_owned() });
        match self.call_shard(queue.id, find).await? {
            QueueReply::Offsets(OffsetReply::NotFound) => Err(Error::limit_reached(format!(
                "cannot track the new consumer tag '{tag}' of {} during a resource alarm; try \
                 again when it has cleared",
                describe(queue)
            ))),
            _ => Ok(()),
        }
    }
}

/// Converts a timestamp at which a consumer starts to the cluster time, which streams store.
pub(crate) fn convert_start_time(arguments: &mut FieldTable) {
    if let Some(&AMQPValue::Timestamp(seconds)) = arguments.inner().get(OFFSET) {
        let seconds = runtime::clock::from_wall_time(seconds.saturating_mul(1000)) / 1000;
        arguments.insert(OFFSET.into(), AMQPValue::Timestamp(seconds));
    }
}

/// The 406 error for a new consumer name that the stream has no room to track.
pub(crate) fn too_many_offsets_error(queue: &Queue) -> Error {
    Error::precondition(format!(
        "invalid arg '{TRACKING}' for {}: the stream already tracks {MAX_TRACKED_OFFSETS} consumer \
         tags; use a fixed tag, and delete unused offsets",
        describe(queue)
    ))
}
