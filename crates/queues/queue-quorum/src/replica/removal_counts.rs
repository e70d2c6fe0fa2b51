//! Remembers how many messages the latest purges and the deletion have removed.
//!
//! If such a reply is lost with its leader, the command is resent, and the state machine no longer
//! knows the count. Every replica has seen the first reply, unless it has restarted since.

use std::collections::VecDeque;

use model::sequencing::NodeBoot;
use queue_shard::command::DeleteResult;
use queue_shard::rpc::response::Reply;

/// A client waits for each reply, so few are outstanding at a time.
const MAX_REPLIES: usize = 16;

#[derive(Debug, Default)]
pub(super) struct RemovalCounts(VecDeque<(NodeBoot, u64, Reply)>);

impl RemovalCounts {
    /// Returns the first reply to the command `number` of `sender` if that had a count, or else `reply`.
    pub(super) fn first_reply(&mut self, sender: NodeBoot, number: u64, reply: Reply) -> Reply {
        if let Some((.., first)) = self.0.iter().find(|it| (it.0, it.1) == (sender, number)) {
            return first.clone();
        }
        if matches!(reply, Reply::Purged(1..) | Reply::Deleted(DeleteResult::Deleted(1..))) {
            self.0.push_front((sender, number, reply.clone()));
            self.0.truncate(MAX_REPLIES);
        }
        reply
    }
}

#[cfg(test)]
mod tests {
    use model::id::NodeId;

    use super::*;

    #[test]
    fn a_resent_command_gets_its_first_count() {
        let (mut counts, sender) =
            (RemovalCounts::default(), NodeBoot { node: NodeId(1), boot: 1 });
        let mut reply = |number, reply| format!("{:?}", counts.first_reply(sender, number, reply));
        assert_eq!(reply(1, Reply::Purged(9)), "Purged(9)");
        assert_eq!(reply(2, Reply::Purged(0)), "Purged(0)");
        assert_eq!(reply(3, Reply::Deleted(DeleteResult::Deleted(4))), "Deleted(Deleted(4))");
        assert_eq!(reply(1, Reply::Purged(0)), "Purged(9)");
        assert_eq!(reply(3, Reply::Lost), "Deleted(Deleted(4))");
    }
}
