//! Acknowledgement timeouts of deliveries that have no consumer: those of `basic.get` and of
//! cancelled consumers. There is nothing to cancel, so a timeout closes the channel. Queues enforce
//! the timeouts of active consumers.

use super::Session;
use crate::channel::{AckDeadline, Channel};
use crate::request::{ChannelId, Error, Outcome};
use model::time::Millis;
use std::collections::BTreeSet;

/// Deadlines of settled deliveries that a channel may keep, beyond one for each unsettled delivery.
const STALE_MAX: usize = 64;

impl Session {
    /// Starts the timeout of the delivery with this tag.
    pub(super) fn start_ack_timeout(&mut self, number: ChannelId, tag: u64, timeout: Millis) {
        let Some(channel) = self.channels.get(number) else { return };
        // Pruning here keeps this work out of the acknowledgement path.
        if channel.ack_deadlines.len() > channel.prune_deadlines_at {
            prune(channel);
        }
        let at = self.clock.now.saturating_add(timeout.0);
        channel.ack_deadlines.push(AckDeadline { tag, at, timeout });
        self.clock.ack_check = self.clock.ack_check.min(at);
    }

    /// Closes the channels that have an overdue delivery, and schedules the next check.
    pub(super) fn check_ack_timeouts(&mut self) {
        self.clock.ack_check = u64::MAX;
        for number in self.channels.running() {
            let Some(channel) = self.channels.get(number) else { continue };
            prune(channel);
            let Some(&first) = channel.ack_deadlines.iter().min_by_key(|one| one.at) else {
                continue;
            };
            if first.at > self.clock.now {
                self.clock.ack_check = self.clock.ack_check.min(first.at);
                continue;
            }
            // A timeout does not count as a failed delivery, but closing the channel would.
            for overdue in channel.ack_deadlines.iter().filter(|one| one.at <= self.clock.now) {
                self.requests
                    .settle(number, Outcome::Return)
                    .extend(channel.held.take(overdue.tag));
            }
            self.close_channel(number, &Error::ack_timeout(number, first.timeout.0), (0, 0));
        }
    }
}

/// Removes the deadlines of settled deliveries. An uncommitted acknowledgement settles nothing.
fn prune(channel: &mut Channel) {
    let settlements = channel.transaction.iter().flat_map(|transaction| &transaction.settlements);
    let uncommitted: BTreeSet<u64> =
        settlements.flat_map(|(tagged, _)| tagged).map(|tagged| tagged.tag).collect();
    let held = &channel.held;
    channel.ack_deadlines.retain(|one| held.contains(one.tag) || uncommitted.contains(&one.tag));
    channel.prune_deadlines_at = 2 * channel.ack_deadlines.len() + STALE_MAX;
}
