//! Acknowledgement timeouts of deliveries that have no consumer: those of `basic.get` and of
//! cancelled consumers. There is nothing to cancel, so a timeout closes the channel. Queues enforce
//! the timeouts of active consumers.

use std::collections::BTreeSet;

use client_api::request::{ChannelId, Error, Outcome};
use model::time::Millis;

use super::Session;
use crate::channel::{AckDeadline, Channel};

/// Deadlines are pruned when they exceed twice the number left by the last pruning, plus this
/// margin.
const MAX_STALE_DEADLINES: usize = 64;

impl Session {
    /// Starts the timeout of the delivery with this tag.
    pub(super) fn start_ack_timeout(&mut self, number: ChannelId, tag: u64, timeout: Millis) {
        let Some(channel) = self.channels.get_mut(number) else { return };
        // Pruning here keeps this work out of the acknowledgement path.
        if channel.ack_deadlines.len() > channel.prune_deadlines_at {
            prune(channel);
        }
        let expires_at = self.core.timers.now().saturating_add(timeout.0);
        channel.ack_deadlines.push(AckDeadline { tag, expires_at, timeout });
        self.core.timers.protocol_deadline = self.core.timers.protocol_deadline.min(expires_at);
    }

    /// Closes the channels that have a timed-out delivery, and schedules the next check.
    pub(super) fn check_ack_timeouts(&mut self) {
        for number in self.channels.running_ids() {
            let Some(channel) = self.channels.get_mut(number) else { continue };
            prune(channel);
            let earliest = channel.ack_deadlines.iter().min_by_key(|deadline| deadline.expires_at);
            let Some(&earliest) = earliest else {
                continue;
            };
            if earliest.expires_at > self.core.timers.now() {
                self.core.timers.protocol_deadline =
                    self.core.timers.protocol_deadline.min(earliest.expires_at);
                continue;
            }
            // A timeout does not count as a failed delivery, but closing the channel would.
            let is_overdue =
                |deadline: &&AckDeadline| deadline.expires_at <= self.core.timers.now();
            for overdue in channel.ack_deadlines.iter().filter(is_overdue) {
                let batch = self.core.requests.settle_batch(number, Outcome::Return);
                batch.extend(channel.unsettled.take(overdue.tag));
            }
            self.close_channel(number, &Error::ack_timeout(number, earliest.timeout.0), (0, 0));
        }
    }
}

/// Removes the deadlines of settled deliveries. An uncommitted acknowledgement settles nothing.
fn prune(channel: &mut Channel) {
    let settlements = channel.transaction.iter().flat_map(|transaction| &transaction.settlements);
    let uncommitted: BTreeSet<u64> =
        settlements.flat_map(|(tagged, _)| tagged).map(|tagged| tagged.tag).collect();
    let unsettled = &channel.unsettled;
    channel
        .ack_deadlines
        .retain(|deadline| unsettled.contains(deadline.tag) || uncommitted.contains(&deadline.tag));
    channel.prune_deadlines_at = 2 * channel.ack_deadlines.len() + MAX_STALE_DEADLINES;
}
