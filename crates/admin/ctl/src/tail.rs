//! `tail`: prints the messages of an exchange or a queue as they pass. Notices go to standard error.

use std::io::{self, ErrorKind};
use std::time::Duration;

use admin_api::body::messages::PayloadEncoding;
use admin_api::body::tail::{TailBatch, TailRequest, TailedMessage};
use serde_json::{Value, json};

use crate::cli::{Formatter, TailOptions};
use crate::client::{decode, path};
use crate::exit::Result;
use crate::output::{Table, to_json_text};
use crate::run::CommandContext;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const COLUMNS: [&str; 6] = ["time", "exchange", "routing_key", "queues", "properties", "payload"];

pub(crate) fn run(cx: &mut CommandContext<'_>, options: &TailOptions) -> Result<()> {
    let request = TailRequest {
        id: rand::random::<u64>().to_string(),
        exchange: options.exchange.clone(),
        queue: options.queue.clone(),
        routing_key: options.routing_key.clone(),
        header: options.header.clone(),
        header_value: options.header_value.clone(),
        body: options.body.clone(),
    };
    let (limit, mut printed) = (options.count.unwrap_or(usize::MAX), 0);
    let mut previous: Option<Vec<String>> = None;
    loop {
        let batch: TailBatch =
            decode(&cx.client.post(path!("tail/{}", cx.arguments.vhost), &request)?)?;
        print_notices(&batch, previous.as_deref());
        let messages = &batch.messages[..batch.messages.len().min(limit - printed)];
        match print(cx, messages, printed == 0) {
            // A reader such as `head` has exited.
            Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(()),
            result => result?,
        }
        printed += messages.len();
        if printed == limit {
            return Ok(());
        }
        previous = Some(batch.unreachable_nodes);
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// `previous` has the unreachable nodes of the previous batch, if there is one.
fn print_notices(batch: &TailBatch, previous: Option<&[String]>) {
    if previous.is_none() {
        eprintln!("Watching; press Ctrl-C to stop");
    } else if !batch.started_nodes.is_empty() {
        let nodes = batch.started_nodes.join(", ");
        eprintln!("Warning: watching was interrupted on {nodes}; messages may be missing");
    }
    let unreachable = batch.unreachable_nodes.as_slice();
    if !unreachable.is_empty() && previous != Some(unreachable) {
        eprintln!("Warning: no response from {}; messages may be missing", unreachable.join(", "));
    }
    if batch.skipped > 0 {
        eprintln!("Warning: skipped {} messages to keep up; narrow the filter", batch.skipped);
    }
}

fn print(
    cx: &mut CommandContext<'_>,
    messages: &[TailedMessage],
    is_first: bool,
) -> io::Result<()> {
    let arguments = cx.arguments;
    if arguments.formatter == Formatter::Json {
        for message in messages {
            writeln!(cx.out, "{}", to_json_text(&json!(message)))?;
        }
    } else {
        let headers = is_first && !arguments.no_table_headers && !arguments.silent;
        let table = Table::new(&COLUMNS, messages.iter().map(to_row).collect());
        table.print(arguments.formatter, headers, cx.out)?;
    }
    cx.out.flush()
}

fn to_row(message: &TailedMessage) -> Vec<Value> {
    let (seconds, ms) = (message.time / 1000, message.time % 1000);
    let (hour, minute, second) = (seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
    let queues = match message.queue_count.saturating_sub(message.queues.len()) {
        _ if message.queue_count == 0 => json!("unroutable"),
        0 => json!(message.queues),
        more => json!(format!("[{}] and {more} more", message.queues.join(", "))),
    };
    let payload = match message.payload_encoding {
        PayloadEncoding::String if message.payload.len() == message.payload_bytes => {
            message.payload.clone()
        }
        PayloadEncoding::String => {
            format!("{}... ({} bytes)", message.payload, message.payload_bytes)
        }
        PayloadEncoding::Base64 => format!("(binary, {} bytes)", message.payload_bytes),
    };
    let time = format!("{hour:02}:{minute:02}:{second:02}.{ms:03}Z");
    let [time, exchange, key, payload] =
        [&time, &message.exchange, &message.routing_key, &payload].map(|it| json!(it));
    vec![time, exchange, key, queues, json!(message.properties), payload]
}
