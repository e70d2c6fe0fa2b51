//! Shows the messages that a command removes, before it does.
//!
//! No command asks a question, because a script inherits the terminal of its user and would hang.

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use admin_api::body::loss::{Loss, QueueLoss};
use rustix::process::{getpgrp, getpid};
use serde_json::Value;
use ureq::http::Method;

use crate::cli::LossOptions;
use crate::client::{decode, encode_segment, error_for_status};
use crate::exit::Result;
use crate::output::escape_controls;
use crate::run::CommandContext;

/// The time in which a person can read the count and cancel.
const PAUSE_SECS: u64 = 5;

/// A request that can remove messages: its method, path and body.
pub(crate) type Request<'a> = (Method, &'a str, Option<&'a Value>);

impl LossOptions {
    /// Shows the loss of `request`, then prints `info` and sends it. `None` after a dry run.
    pub(crate) fn send(
        &self,
        cx: &mut CommandContext<'_>,
        info: &str,
        request: Request<'_>,
    ) -> Result<Option<Value>> {
        let Some(path) = self.guard(cx, &request)? else { return Ok(None) };
        cx.print_info(info)?;
        Ok(Some(error_for_status(cx.client.send(request.0, &path, request.2, &[])?)?.body))
    }

    pub(crate) fn delete(&self, cx: &mut CommandContext<'_>, info: &str, path: &str) -> Result<()> {
        self.send(cx, info, (Method::DELETE, path, None)).map(drop)
    }

    /// Shows the loss of `request`. Returns the path to send it to, or `None` after a dry run.
    pub(crate) fn guard(
        &self,
        cx: &mut CommandContext<'_>,
        (method, path, body): &Request<'_>,
    ) -> Result<Option<String>> {
        let separator = if path.contains('?') { '&' } else { '?' };
        let with = |token: &str| format!("{path}{separator}shown={}", encode_segment(token));
        let path = self.shown.as_deref().map_or_else(|| (*path).to_owned(), with);
        let is_optional = !self.dry_run && self.shown.is_none();
        if is_optional && !cx.prints_info() {
            return Ok(Some(path));
        }
        let response = cx.client.send(method.clone(), &format!("loss/{path}"), *body, &[])?;
        // Earlier versions have no preview, and ignore `shown`. The request repeats other errors.
        if is_optional && response.status != 200 {
            return Ok(Some(path));
        }
        let body = error_for_status(response)?.body;
        let loss: Loss = decode(&body)?;
        if self.dry_run {
            let advice = format!("To remove no others, run it with --shown {}", loss.token);
            cx.print_body(&body, |cx, loss| cx.print_result(&(describe(&loss) + &advice)))?;
            return Ok(None);
        }
        if is_optional && loss.queue_count > 0 {
            cx.print_info(
                &(describe(&loss) + "Messages that arrive meanwhile may be removed too."),
            )?;
            // A shell gives a typed command its own process group, but not those of a script.
            if io::stdin().is_terminal() && io::stdout().is_terminal() && getpgrp() == getpid() {
                cx.print_info(&format!("Press Ctrl-C within {PAUSE_SECS} seconds to cancel."))?;
                cx.out.flush()?;
                std::thread::sleep(Duration::from_secs(PAUSE_SECS));
            }
        }
        // A script must not fail because its queue is busy.
        Ok(Some(if is_optional { with(&loss.token) + "&allow-more=true" } else { path }))
    }
}

fn describe(Loss { messages, queue_count, queues, .. }: &Loss) -> String {
    let count = |messages: u64, may_lose_more: bool| match (messages, may_lose_more) {
        (_, false) => messages.to_string(),
        (0, true) => "an unknown number".to_owned(),
        (_, true) => format!("{messages} or more"),
    };
    let total = count(*messages, queues.iter().any(|queue| queue.may_lose_more));
    let mut text = format!("Messages to remove: {total}. Queues affected: {queue_count}.\n");
    for QueueLoss { vhost, name, messages, may_lose_more } in queues {
        let count = count(*messages, *may_lose_more);
        text += &escape_controls(&format!("  {count} from '{name}' in vhost '{vhost}'"));
        text.push('\n');
    }
    text
}
