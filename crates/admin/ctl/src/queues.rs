//! Commands for queues, exchanges and their messages.

use admin_api::body::messages::{
    DeletedMessages, MessageDeletion, OffsetRequest, RouteTestRequest,
};
use serde_json::{Map, Value, json};
use ureq::http::Method;

use crate::browse::{self, list_pages};
use crate::cli::{LossOptions, Paging, QueueCommand};
use crate::client::{decode, encode_segment, path};
use crate::exit::{CommandError, Exit, Result};
use crate::output::parse_json;
use crate::run::CommandContext;
use crate::{columns, discards, list, moves, queue_settings};

#[expect(clippy::too_many_lines, reason = "an arm for each command")]
pub(crate) fn execute(cx: &mut CommandContext<'_>, command: &QueueCommand) -> Result<()> {
    let vhost = &cx.arguments.vhost;
    match command {
        QueueCommand::ListQueues { columns, online, offline, local } => {
            let node = local.then(|| cx.node_name()).transpose()?;
            list_queues(cx, columns, |queue| {
                // Queues that meet any of the given conditions are listed.
                let has_state = if list::is_unavailable(queue) { *offline } else { *online };
                let is_local = node.as_ref().is_some_and(|node| queue["node"] == node.as_str());
                has_state || is_local || !(*online || *offline || *local)
            })
        }
        QueueCommand::ListUnresponsiveQueues { columns } => {
            let name = ["name".to_owned()];
            list_queues(cx, if columns.is_empty() { &name } else { columns }, list::is_unavailable)
        }
        QueueCommand::ListExchanges { columns } => {
            list::run_in_vhost(cx, "exchanges", columns, &columns::EXCHANGES)
        }
        QueueCommand::ListBindings { columns } => {
            list::run_in_vhost(cx, "bindings", columns, &columns::BINDINGS)
        }
        QueueCommand::DeclareQueue { name, queue_type, arguments } => {
            let arguments: Map<String, Value> = parse_json(arguments)?;
            cx.print_info(&format!("Declaring queue '{name}' ..."))?;
            let body = json!({"durable": true, "queue_type": queue_type, "arguments": arguments});
            cx.client.put(path!("queues/{}/{}", vhost, name), &body)
        }
        QueueCommand::Publish { routing_key, payload, exchange, properties } => {
            let mut properties: Map<String, Value> = parse_json(properties)?;
            properties.entry("delivery_mode").or_insert(json!(2));
            let body = json!({
                "routing_key": routing_key, "properties": properties,
                "payload": payload, "payload_encoding": "string",
            });
            let result =
                cx.client.post(path!("exchanges/{}/{}/publish", vhost, exchange), &body)?;
            if result["routed"] == true {
                return cx.print_info("Message published");
            }
            Err(CommandError::data(format!(
                "exchange '{exchange}' in vhost '{vhost}' has no queue for routing key \
                 '{routing_key}'; create one with declare_queue, or run explain_route"
            )))
        }
        QueueCommand::ListQueueSettings { queue } => queue_settings::list(cx, queue),
        QueueCommand::ChangeQueue { queue, settings, loss } => {
            queue_settings::change(cx, queue, settings, loss)
        }
        QueueCommand::PauseQueue { name, group } => {
            set_paused(cx, name, group.as_deref(), ("Pausing", "pause"))
        }
        QueueCommand::ResumeQueue { name, group } => {
            set_paused(cx, name, group.as_deref(), ("Resuming", "resume"))
        }
        QueueCommand::RetryNow { queue, selection, all } => {
            let body = json!({"group": selection.group, "ids": selection.ids, "all": all});
            let result = cx.client.post(path!("queues/{}/{}/retry-now", vhost, queue), &body)?;
            print_count(cx, "Waiting messages retried", &result)
        }
        QueueCommand::DeliverDelayedMessages { exchange, ids, all } => {
            let path = path!("exchanges/{}/{}/deliver-now", vhost, exchange);
            let result = cx.client.post(path, &json!({"ids": ids, "all": all}))?;
            print_count(cx, "Delayed messages made due", &result)
        }
        QueueCommand::DeleteQueue { name, if_empty, if_unused, loss } => {
            let path = path!("queues/{}/{}", vhost, name);
            let path = format!("{path}?if-empty={if_empty}&if-unused={if_unused}");
            loss.delete(cx, &format!("Deleting queue '{name}' ..."), &path)
        }
        QueueCommand::PurgeQueue { name, group: None, loss } => {
            let path = path!("queues/{}/{}/contents", vhost, name);
            loss.delete(cx, &format!("Purging queue '{name}' ..."), path)
        }
        QueueCommand::PurgeQueue { name, group, loss } => {
            delete_messages(cx, name, &[], group.clone(), loss)
        }
        QueueCommand::DeleteMessages { queue, ids, loss } => {
            delete_messages(cx, queue, ids, None, loss)
        }
        QueueCommand::ListGroups { queue, paused: true, .. } => {
            let keys: Vec<Value> =
                cx.client.get(path!("queues/{}/{}/groups/paused", vhost, queue))?;
            let rows: Vec<Value> = keys.iter().map(|key| json!({"key": key})).collect();
            cx.print_columns(&rows, &["key"])
        }
        QueueCommand::ListGroups { queue, blocked, parked, key, .. } => {
            browse::list_groups(cx, queue, *blocked, *parked, key.as_deref())
        }
        QueueCommand::RetryParked { queue, selection, all } => {
            let path = path!("queues/{}/{}/parked/retry", vhost, queue);
            let body = json!({"group": selection.group, "ids": selection.ids, "all": all});
            let result = cx.client.post(path, &body)?;
            print_count(cx, "Parked messages retried", &result)
        }
        QueueCommand::SkipParked { queue, selection, loss } => {
            let path = path!("queues/{}/{}/parked/skip", vhost, queue);
            let body = json!({"group": selection.group, "ids": selection.ids});
            let info = format!("Skipping parked messages of queue '{queue}' ...");
            let result = loss.send(cx, &info, (Method::POST, path, Some(&body)))?;
            result.map_or(Ok(()), |result| print_count(cx, "Parked messages skipped", &result))
        }
        QueueCommand::BrowseMessages { queue, paging, search, truncate } => {
            let mut query = browse::search_query(search);
            query.push(format!("truncate={truncate}"));
            let columns = "id state exchange routing_key properties payload_bytes \
                           payload_encoding payload";
            list_pages(cx, path!("queues/{}/{}/messages", vhost, queue), &query, paging, columns)
        }
        QueueCommand::FindMessage { options } => crate::find::run(cx, options),
        QueueCommand::ListUnacknowledged { queue, paging } => {
            let columns = "id age_ms redelivered holder consumer_tag channel connection user node";
            list_pages(cx, path!("queues/{}/{}/unacknowledged", vhost, queue), &[], paging, columns)
        }
        QueueCommand::ListDiscards { queue, exchange, reason, count } => {
            let filters = [("queue", queue), ("exchange", exchange), ("reason", reason)];
            discards::list(cx, &filters.map(|(name, value)| (name, value.as_deref())), *count)
        }
        QueueCommand::ListStreamOffsets { stream } => {
            cx.print_info(&format!("Listing the tracked offsets of stream '{stream}' ..."))?;
            let offsets: Vec<Value> =
                cx.client.get(path!("queues/{}/{}/offsets", vhost, stream))?;
            cx.print_columns(&offsets, &["name", "offset", "lag"])
        }
        QueueCommand::SetStreamOffset { stream, consumer, offset } => {
            cx.print_info(&format!("Setting the offset of '{consumer}' to {offset} ..."))?;
            let path = path!("queues/{}/{}/offsets/{}", vhost, stream, consumer);
            cx.client.put(path, &OffsetRequest { offset: *offset })
        }
        QueueCommand::DeleteStreamOffset { stream, consumer } => {
            cx.print_info(&format!("Deleting the offset of '{consumer}' ..."))?;
            cx.client.delete(path!("queues/{}/{}/offsets/{}", vhost, stream, consumer))
        }
        QueueCommand::ListDelayedMessages { exchange, limit, cursor } => {
            let paging = Paging { limit: *limit, cursor: cursor.clone() };
            let columns = "id due routing_key message_id delay_id payload_bytes overdue exchange";
            list_pages(cx, path!("exchanges/{}/{}/delayed", vhost, exchange), &[], &paging, columns)
        }
        QueueCommand::CancelDelayedMessage { exchange, id, shown } => {
            cx.print_info(&format!("Cancelling message {id} of exchange '{exchange}' ..."))?;
            let path = path!("exchanges/{}/{}/delayed/{}", vhost, exchange, id.to_string());
            let query = shown.as_ref().map(|token| format!("?shown={}", encode_segment(token)));
            cx.client.delete(&format!("{path}{}", query.unwrap_or_default()))
        }
        QueueCommand::PurgeDelayedMessages { exchange, loss } => {
            let info = format!("Purging the delayed messages of exchange '{exchange}' ...");
            loss.delete(cx, &info, path!("exchanges/{}/{}/contents", vhost, exchange))
        }
        QueueCommand::ExplainRoute {
            exchange,
            routing_key,
            header,
            headers,
            message_id,
            correlation_id,
            timestamp,
        } => {
            let mut request = RouteTestRequest {
                routing_key: routing_key.clone(),
                headers: parse_json(headers)?,
                message_id: message_id.clone(),
                correlation_id: correlation_id.clone(),
                timestamp: *timestamp,
            };
            for pair in header {
                let (name, value) = pair.split_once('=').ok_or_else(|| {
                    CommandError::new(Exit::Usage, format!("header '{pair}' is not NAME=VALUE"))
                })?;
                request.headers.insert(name.to_owned(), value.into());
            }
            let route =
                cx.client.post(path!("exchanges/{}/{}/route", vhost, exchange), &request)?;
            cx.print_body(&route, browse::print_route)
        }
        QueueCommand::Tail(options) => crate::tail::run(cx, options),
        QueueCommand::MoveMessages { source, destination, options } => {
            moves::run(cx, source, Some(destination), options)
        }
        QueueCommand::ReplayDeadLetters { source, options } => {
            moves::run(cx, source, None, options)
        }
        QueueCommand::ListMoves => moves::list(cx, path!("moves/{}", vhost)),
        QueueCommand::CancelMove { id } => {
            cx.print_info(&format!("Cancelling move {id} ..."))?;
            cx.client.delete(path!("moves/{}/{}", vhost, id))
        }
    }
}

/// Deletes the messages of `group`, or else those in `ids`.
fn delete_messages(
    cx: &mut CommandContext<'_>,
    queue: &str,
    ids: &[u64],
    group: Option<String>,
    loss: &LossOptions,
) -> Result<()> {
    let ids = group.is_none().then(|| ids.iter().map(ToString::to_string).collect());
    let body = json!(MessageDeletion { ids, group, group_id: None });
    let info = format!("Deleting messages from queue '{queue}' ...");
    let path = path!("queues/{}/{}/messages/delete", cx.arguments.vhost, queue);
    let Some(result) = loss.send(cx, &info, (Method::POST, path, Some(&body)))? else {
        return Ok(());
    };
    let DeletedMessages { deleted, not_deleted } = decode(&result)?;
    cx.print_body(&result, |cx, _: Value| {
        cx.print_result(&format!("Messages deleted: {deleted}"))
    })?;
    if not_deleted.is_empty() {
        return Ok(());
    }
    let ids = not_deleted.join(",");
    Err(CommandError::incomplete(format!("not deleted, because unacknowledged or gone: {ids}")))
}

fn set_paused(
    cx: &mut CommandContext<'_>,
    queue: &str,
    group: Option<&str>,
    (doing, action): (&str, &str),
) -> Result<()> {
    let part = group.map_or_default(|key| format!("group '{key}' of "));
    cx.print_info(&format!("{doing} {part}queue '{queue}' ..."))?;
    let vhost = &cx.arguments.vhost;
    match group {
        Some(key) => cx
            .client
            .put(path!("queues/{}/{}/groups/{}", vhost, queue, action), &json!({"group": key})),
        None => cx.client.put(path!("queues/{}/{}/{}", vhost, queue, action), &json!({})),
    }
}

fn print_count(cx: &mut CommandContext<'_>, what: &str, result: &Value) -> Result<()> {
    cx.print_body(result, |cx, result: Value| {
        cx.print_result(&format!("{what}: {}", result["count"]))
    })
}

fn list_queues(
    cx: &mut CommandContext<'_>,
    requested: &[String],
    is_selected: impl Fn(&Value) -> bool,
) -> Result<()> {
    let fields = list::needed_fields(requested, &columns::QUEUES);
    let url = path!("queues/{}?columns=state,node,{}", cx.arguments.vhost, fields).to_owned();
    let mut queues = list::fetch_in_vhost(cx, "queues", &url)?;
    queues.retain(is_selected);
    list::print(cx, &queues, requested, &columns::QUEUES)?;
    let is_count = |name: &String| name.contains("message") || name.contains("consumers");
    let down = queues.iter().filter(|queue| list::is_unavailable(queue)).count();
    if down > 0 && (requested.is_empty() || requested.iter().any(is_count)) {
        return Err(CommandError::incomplete(format!("{down} queues are down and have no counts")));
    }
    Ok(())
}
