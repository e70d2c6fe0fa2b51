//! Keeps the [`ExchangeQueue`] of a shovel in step with its definition. The source declares and binds
//! the queue; this module records it beforehand, and unbinds or deletes it afterwards.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use admin_api::links::{ExchangeQueue, Origin, QueueTarget};
use amq_protocol_types::{AMQPValue, FieldTable};
use metadata::objects::parameter::Parameter;
use model::version::V2;
use tokio::time::sleep;

use crate::context::LinkContext;
use crate::endpoint::EndpointResult;
use crate::job::Definition;
use crate::{local, remote};

/// The delay between attempts doubles from one second, so they take 36 hours.
const DELETE_ATTEMPTS: usize = 17;

/// What happens to a queue after its binding has been removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Disposal {
    Keep,
    DeleteIfEmpty,
    Delete,
}

/// Undoes what an earlier definition has bound, and returns the queue that the source must bind.
/// Call before each `attempt` to open the source.
pub(crate) async fn prepare(
    cx: &LinkContext,
    shovel: &Parameter,
    attempt: usize,
) -> Result<Option<QueueTarget>, String> {
    let source = &cx.spec.source;
    let saved = ExchangeQueue::load(&cx.gateway.metadata_store.state(), shovel);
    let mut queue = ExchangeQueue::new(shovel, source.is_remote().then(rand::random));
    if let Some(saved) = &saved {
        let old = cx.for_definition(Definition::Shovel(Arc::new(saved.shovel.clone())))?;
        let (name, origin) = (&saved.name, &old.spec.source.origin);
        if binding(&source.origin).is_none() || !source.is_same_vhost(&old.spec.source) {
            // The old address may be gone for good, or be another name of the same broker.
            if let Err(error) = unbind(&old, attempt, origin, name, Disposal::DeleteIfEmpty).await {
                warn_left_behind(cx, name, &error);
            }
        } else if binding(&source.origin) != binding(origin) {
            unbind(cx, attempt, origin, name, Disposal::Keep).await?;
        }
        if source.is_remote() == old.spec.source.is_remote() {
            queue.name.clone_from(name);
        }
    }
    let arguments = match &source.origin {
        // An older node would neither read the queue nor delete it.
        Origin::Exchange { arguments, .. } if cx.gateway.cluster.version() >= V2 => Some(arguments),
        _ => None,
    };
    let queue = arguments.map(|_| queue);
    if queue != saved {
        let value = queue.as_ref().map_or_default(ExchangeQueue::to_lock_value);
        cx.checkpoint.store(&cx.gateway, value).await?;
    }
    Ok(queue.map(|queue| QueueTarget { name: queue.name, arguments: arguments.cloned() }))
}

/// Deletes the queue of a deleted shovel, and then its record.
pub(crate) async fn delete(cx: &LinkContext, shovel: &Parameter) {
    let saved = ExchangeQueue::load(&cx.gateway.metadata_store.state(), shovel);
    let Some(ExchangeQueue { name, .. }) = saved else { return };
    for attempt in 0..DELETE_ATTEMPTS {
        let deleted = unbind(cx, attempt, &cx.spec.source.origin, &name, Disposal::Delete).await;
        let Err(error) = deleted else { break };
        warn_left_behind(cx, &name, &error);
        sleep(Duration::from_secs(1 << attempt)).await;
    }
    if cx.checkpoint.store(&cx.gateway, String::new()).await.is_err() {
        // The supervisor starts again for as long as the record exists.
        sleep(Duration::from_secs(1)).await;
    }
}

/// The exchange and the binding key.
fn binding(origin: &Origin) -> Option<(&str, &str)> {
    let Origin::Exchange { name, binding_key, .. } = origin else { return None };
    Some((name, binding_key))
}

/// Removes the binding of `origin` through the source of `cx`.
async fn unbind(
    cx: &LinkContext,
    attempt: usize,
    origin: &Origin,
    queue: &str,
    disposal: Disposal,
) -> EndpointResult {
    let Some(binding) = binding(origin) else { return Ok(()) };
    let uri = &cx.spec.source.uris[attempt % cx.spec.source.uris.len()];
    let Some(address) = &uri.remote else {
        return Box::pin(local::unbind(cx, uri, binding, queue, disposal)).await;
    };
    let serve = |client| remote::unbind(client, binding, queue, disposal);
    Box::pin(remote::with_client(cx, uri, address, serve)).await
}

/// The arguments of the queue that the broker names if the source's user may not declare its own.
/// RabbitMQ generates names only for classic queues.
pub(crate) fn generated_queue_arguments() -> FieldTable {
    BTreeMap::from([("x-queue-type".into(), AMQPValue::LongString("classic".into()))]).into()
}

/// Records that the broker has declared `name` in place of `queue`. Call before binding it.
pub(crate) async fn replace(
    cx: &LinkContext,
    queue: &mut QueueTarget,
    name: String,
) -> EndpointResult {
    let Some(shovel) = cx.definition.shovel().filter(|_| name != queue.name) else { return Ok(()) };
    let shovel = Parameter::clone(shovel);
    cx.checkpoint
        .store(&cx.gateway, ExchangeQueue { name: name.clone(), shovel }.to_lock_value())
        .await?;
    tracing::warn!(
        vhost = %cx.definition.vhost(), link = %cx.definition, queue = queue.name, replacement = name,
        "the shovel's user may not declare its queue, so it uses a classic queue with a generated \
         name; if the first queue exists, move its messages and delete it"
    );
    queue.name = name;
    Ok(())
}

fn warn_left_behind(cx: &LinkContext, queue: &str, error: &str) {
    tracing::warn!(
        vhost = %cx.definition.vhost(), link = %cx.definition, queue, error,
        "failed to delete the queue that the shovel had bound to its source exchange; if it \
         remains, move its messages and delete it"
    );
}
