//! Node and queue counters, matching RabbitMQ's metric families.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::discards::Discards;
use crate::taps::Taps;
use crate::traffic::Traffic;

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident),* $(,)?) => {
        /// Event counts of a node, a queue or a single batch.
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
        pub struct Counters {
            $($(#[$doc])* pub $name: u64,)*
        }

        impl Counters {
            /// Adds the difference between two snapshots of the same counters.
            pub fn add_difference(&mut self, now: &Self, before: &Self) {
                $(self.$name += now.$name - before.$name;)*
            }
        }

        /// The node-wide atomic counters.
        #[derive(Debug, Default)]
        pub struct Totals {
            $($name: AtomicU64,)*
            pub discards: Arc<Discards>,
            pub taps: Arc<Taps>,
            pub traffic: Traffic,
            pub emptied: crate::emptied::EmptiedQueues,
        }

        impl Totals {
            /// Adds locally accumulated counts and resets them to zero.
            pub fn add(&self, counted: &mut Counters) {
                $(if counted.$name != 0 {
                    self.$name.fetch_add(counted.$name, Ordering::Relaxed);
                })*
                *counted = Counters::default();
            }

            /// Returns a snapshot of the counters.
            pub fn get(&self) -> Counters {
                Counters { $($name: self.$name.load(Ordering::Relaxed),)* }
            }
        }
    };
}

counters! {
    /// Messages published on channels in confirm mode.
    published_confirm,
    /// Routed messages, counted once per target queue.
    routed_copies,
    /// Messages accepted by a queue, counted once per queue.
    enqueued,
    /// Publishes that a queue refused.
    refused,
    /// Deliveries with manual acknowledgement.
    delivered,
    /// Deliveries with automatic acknowledgement.
    delivered_no_ack,
    /// `basic.get` deliveries with manual acknowledgement.
    gets,
    /// `basic.get` deliveries with automatic acknowledgement.
    gets_no_ack,
    /// `basic.get` requests on an empty queue.
    gets_empty,
    /// Deliveries with the `redelivered` flag.
    redelivered,
    /// Messages acknowledged by consumers.
    acknowledged,
    /// Bodies read back from the journal.
    disk_reads,
    /// Messages written to the journal.
    disk_writes,
    /// Bytes of published bodies.
    published_bytes,
    connections_opened,
    connections_closed,
    channels_opened,
    channels_closed,
    queues_declared,
    queues_created,
    queues_deleted,
    auth_attempts,
    auth_failures,
    http_auth_attempts,
    http_auth_failures,
}
