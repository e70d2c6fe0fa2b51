//! Commands with which a worker says what happened to a job (`docs/work-queues.md`). Each is a publish
//! to a reserved exchange, and names a delivery of its channel.

use amqp_codec::publish;
use client_api::request::{ChannelId, Error, MethodFailure, Outcome, Request};
use message::delay::{DELAY_HEADER, parse_millis};
use message::table;
use model::job::{MAX_DELAY_MS, MAX_ERROR_BYTES, Note};
use model::message::Message;

use super::Session;
use super::reply::ClientResponse;

/// The exchange `amq.jobs` as a short string, which begins the [route](Message::route) of a command.
pub(super) const EXCHANGE: &[u8] = b"\x08amq.jobs";
/// A larger command waits for the end of a resource alarm, like any other publish.
pub(super) const MAX_UNBLOCKED_BYTES: u64 = 64 << 10;
const TAG_HEADER: &str = "x-delivery-tag";
/// The number of tags per channel that a client may settle again after a command has.
const MAX_REPORTED: usize = 1024;

/// A valid command, which takes effect once the broker has accepted it.
#[derive(Debug)]
pub(super) struct JobCommand {
    tag: u64,
    /// `None` leaves the delivery unsettled, and restarts its timeout.
    outcome: Option<Outcome>,
    confirm: Option<u64>,
}

/// Returns the tag, the outcome and the note of a command, or what is wrong with it.
fn parse(message: &Message) -> Result<(u64, Option<Outcome>, Option<Note>), String> {
    let properties = message::properties::Properties::parse(message.encoded_properties());
    let headers = properties.map_err(|error| error.to_string())?.headers.unwrap_or_default();
    // Libraries add headers of their own, so only those that seem to be meant for us are refused.
    for (name, _) in table::entries(headers).filter(|(name, _)| *name != DELAY_HEADER.as_bytes()) {
        let name = String::from_utf8_lossy(name);
        if ["delay", "after", "error"].iter().any(|word| name.to_lowercase().contains(word)) {
            return Err(format!(
                "unknown header '{name}'; give a delay in {DELAY_HEADER}, and an error as the body"
            ));
        }
    }
    let tag = table::get(headers, TAG_HEADER).and_then(|value| value.as_key());
    let tag = tag.and_then(|tag| str::from_utf8(&tag).ok()?.parse().ok());
    let tag = tag.ok_or(format!("the header {TAG_HEADER} must be the tag of a delivery"))?;
    let to_delay = |value| {
        let delay = parse_millis(value).and_then(|it| u32::try_from(it).ok());
        delay.filter(|it| *it <= MAX_DELAY_MS).ok_or(format!(
            "the header {DELAY_HEADER} must be from 0 to {MAX_DELAY_MS} milliseconds"
        ))
    };
    let delay_ms = table::get(headers, DELAY_HEADER).map(to_delay).transpose()?;
    let outcome = match (message.routing_key(), delay_ms) {
        ("retry", _) => Outcome::Reschedule { is_failure: true, delay_ms },
        ("return", _) => Outcome::Reschedule { is_failure: false, delay_ms },
        ("fail", None) => Outcome::GiveUp,
        ("working", None) => return Ok((tag, None, Some(Note::Working))),
        (name @ ("fail" | "working"), _) => return Err(format!("{name} takes no {DELAY_HEADER}")),
        _ => return Err("the routing key must be retry, return, fail or working".to_owned()),
    };
    let body = message.body();
    let mut text =
        String::from_utf8_lossy(&body[..body.len().min(2 * MAX_ERROR_BYTES)]).into_owned();
    text.truncate(text.floor_char_boundary(MAX_ERROR_BYTES));
    Ok((tag, Some(outcome), (!text.is_empty()).then_some(Note::Error(text))))
}

impl Session {
    #[cold]
    pub(super) fn on_job_command(
        &mut self,
        number: ChannelId,
        confirm: Option<u64>,
        message: &Message,
    ) {
        let Some(channel) = self.channels.get_mut(number) else { return };
        let resolved = parse(message).and_then(|(tag, outcome, note)| {
            let delivery = channel.unsettled.get(tag).ok_or(format!(
                "{TAG_HEADER} {tag} is not an unacknowledged delivery of this channel"
            ))?;
            Ok((Request::Note { delivery, note }, JobCommand { tag, outcome, confirm }))
        });
        match resolved {
            Ok((request, command)) => {
                self.submit_request(number, publish::IDS, request, ClientResponse::Job(command));
            }
            Err(problem) => {
                let error = Error::precondition(format!("invalid command to amq.jobs: {problem}"));
                self.refuse_job_command(number, error);
            }
        }
    }

    pub(super) fn finish_job_command(&mut self, number: ChannelId, command: &JobCommand) {
        let &JobCommand { tag, outcome, confirm } = command;
        let is_settled =
            outcome.is_some_and(|outcome| self.settle(number, tag, false, outcome).is_ok());
        let now = self.core.timers.now();
        let Some(channel) = self.channels.get_mut(number) else { return };
        if is_settled {
            if channel.reported.len() >= MAX_REPORTED {
                channel.reported.pop_first();
            }
            channel.reported.insert(tag);
        } else {
            for deadline in channel.ack_deadlines.iter_mut().filter(|it| it.tag >= tag) {
                deadline.expires_at = now.saturating_add(deadline.timeout.0);
            }
        }
        if let Some(confirm) = confirm {
            self.on_confirmed(number, confirm, true);
            self.flush_confirms();
        }
    }

    /// Closes the channel. Its jobs are not to blame, so they are first returned without a failure.
    pub(super) fn refuse_job_command(&mut self, number: ChannelId, error: Error) {
        let Some(channel) = self.channels.get_mut(number) else { return };
        let requests = &mut self.core.requests;
        for consumer in channel.consumers.iter().filter(|consumer| !consumer.no_ack) {
            requests.push(Request::ConsumerEnded { consumer: consumer.id, queue: consumer.queue });
        }
        let uncommitted = channel.transaction.as_mut().map_or_default(|it| it.take_settled());
        channel.unsettled.restore(uncommitted);
        let batch = requests.settle_batch(number, Outcome::Return);
        channel.unsettled.take_all(|tagged| batch.push(tagged.message));
        self.fail(MethodFailure { channel: number, ids: publish::IDS, error });
    }
}
