//! Limits new definitions while a journal is full. They are stored in its reserve, which consuming,
//! purging and deleting also need.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use metadata::command::Command;
use metadata::refusal::Refusal;
use metadata::state::State;

use crate::resource_alarms::ResourceAlarms;

/// Each node may declare this fraction of a segment.
const SEGMENT_DIVISOR: u64 = 16;
/// An estimate of the further records that an object causes, such as the log of a quorum queue.
const OVERHEAD_BYTES: u64 = 1024;

/// The bytes of definitions that this node may still add until the journals have space again.
#[derive(Debug)]
pub struct DeclarationAllowance {
    alarms: Arc<ResourceAlarms>,
    limit: u64,
    used: AtomicU64,
}

impl DeclarationAllowance {
    pub fn new(alarms: Arc<ResourceAlarms>, segment_bytes: u64) -> Self {
        Self { alarms, limit: segment_bytes / SEGMENT_DIVISOR, used: AtomicU64::new(0) }
    }

    /// Counts a command of `bytes`. Policies are exempt, because they can lower a limit.
    ///
    /// # Errors
    /// 406 if the allowance is used up and the command would add an object.
    pub(crate) fn charge(
        &self,
        state: &State,
        command: &Command,
        bytes: u64,
    ) -> Result<(), Refusal> {
        if !self.alarms.combined().journal_full {
            self.used.store(0, Ordering::Relaxed);
            return Ok(());
        }
        let is_new = match command {
            Command::DeclareQueue(queue) => state.queue(&queue.vhost, &queue.name).is_none(),
            Command::DeclareExchange(exchange) => {
                state.exchange(&exchange.vhost, &exchange.name).is_none()
            }
            // The gateway submits no binding that exists.
            Command::Bind(_) | Command::PutParameter(_) => true,
            _ => false,
        };
        if is_new && self.used.fetch_add(bytes + OVERHEAD_BYTES, Ordering::Relaxed) >= self.limit {
            return Err(Refusal::precondition(
                "cannot add further queues, exchanges, bindings or parameters because a node's \
                 disk is full; consume, purge or delete queues, or free disk space",
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use metadata::objects::binding::{Binding, Destination};

    use super::*;

    #[test]
    fn new_objects_are_limited_only_while_a_journal_is_full() {
        let alarms = Arc::new(ResourceAlarms::new());
        let allowance = DeclarationAllowance::new(Arc::clone(&alarms), 64 << 10);
        let binding = Binding {
            vhost: "/".into(),
            source: "e".into(),
            destination: Destination::Queue("q".into()),
            routing_key: "".into(),
            arguments: amq_protocol_types::FieldTable::default(),
        };
        let accepted = |command: &Command| {
            (0..10).filter(|_| allowance.charge(&State::new(), command, 1024).is_ok()).count()
        };
        for (is_full, expected) in [(true, 2), (false, 10), (true, 2)] {
            alarms.set_journal_full(is_full);
            assert_eq!(accepted(&Command::Bind(binding.clone())), expected);
            assert_eq!(accepted(&Command::Unbind(binding.clone())), 10);
        }
    }
}
