//! The policy for each kind of command whose reply, caller or leader is gone.
//!
//! Resending an unacknowledged command is not a retry: it keeps its number, by which the queue
//! recognizes a duplicate. A duplicate changes nothing. A classic queue skips it. A quorum queue or
//! stream does not store its replies, so it reconstructs one or answers [`Reply::Lost`]. A retry
//! submits an *applied* command under a new number, so that it runs twice.
//!
//! A request whose caller has timed out is not retried, and is withdrawn where that is cheap. It
//! may still take effect, so a timeout never means that the queue is unchanged.
//!
//! A new request needs:
//!
//! - a row in [`retry_policy`];
//! - a reply in `apply_duplicate` of `queue-quorum`, and an arm in `apply_remote_command` of
//!   `queue-classic`;
//! - an entry in `failover::depends_on_consumers`, if the consumers of other nodes affect its result;
//! - an entry in `move_publishes_last`, if it would destroy held publishes by overtaking them.

use model::id::ConsumerId;

use crate::command::MoveStep;
use crate::rpc::command::QueueCommand;
use crate::rpc::response::Reply;

/// The rules for one kind of command.
pub(super) struct RetryPolicy {
    pub(super) lost_reply: LostReply,
    /// Whether it is still sent after its caller has stopped waiting, because its effect matters
    /// without the reply.
    pub(super) outlives_caller: bool,
    /// Whether it waits for the next active node of a journal pair instead of failing. For a
    /// publish, its waiter decides.
    pub(super) survives_failover: bool,
}

/// The action for a request that was applied, but whose reply was lost with the leader or the link.
pub(super) enum LostReply {
    /// Run it again, which must be harmless. This also applies if the queue answers
    /// [`Reply::Lost`].
    Retry,
    /// Answer with this reply, which may differ from the real one.
    Guess(Reply),
    /// Guess the reply from whether this consumer is still active.
    GuessFromConsumer(ConsumerId),
    /// Close the reply channel. The caller must assume that the request may have been applied.
    Fail,
}

/// Classifies a command. There is no default arm, so that each new command needs a decision.
pub(super) fn retry_policy(command: &QueueCommand) -> RetryPolicy {
    use LostReply::{Fail, Guess, GuessFromConsumer, Retry};
    use QueueCommand as C;
    let lost_reply = match command {
        C::Consume(spec) => GuessFromConsumer(spec.consumer),
        // The consumer is cancelled either way. `true` would only ask the caller to delete an
        // auto-delete queue, and a queue with a Raft group never answers that.
        C::Cancel { .. } => Guess(Reply::Cancelled(false)),
        // The count is only reported, whereas a retry would drop the messages published since.
        C::Purge => Guess(Reply::Purged(0)),
        // The mover repeats the step itself, and a repeated deletion would report no messages.
        C::Move(_) => Fail,
        // A retry would report that the message was no longer pending.
        C::CancelDelayed { .. } => Fail,
        // The attach has resent the reply to a get that holds a message, so this one holds none.
        C::Get { .. } => Retry,
        // Repeating an offset command has the effect of running it late.
        C::Offsets(_) | C::Count => Retry,
        // A refused deletion has changed nothing, and an accepted one is final.
        C::Delete(_) => Retry,
        // The rest have no reply. These are sent on behalf of connections.
        C::Publish(_) | C::Settle { .. } | C::SettleFetched { .. } | C::Touch => Fail,
        C::Sent { .. } | C::Limit { .. } | C::Grant { .. } | C::Credit { .. } => Fail,
        C::Detach { .. } | C::ConnectionLost { .. } | C::Evict { .. } => Fail,
        // Sent by the node itself.
        C::Hello | C::Attach { .. } | C::Noop | C::Progress(_) | C::ForgetKeys { .. } => Fail,
        C::Skipped => Fail,
        // Never submitted to a client.
        C::Configure(_) | C::Tick | C::Forwarded(_) | C::Version(_) => Fail,
        C::NodeRestarted { .. } | C::NodeLost { .. } | C::Invalid { .. } => Fail,
    };
    RetryPolicy {
        lost_reply,
        outlives_caller: matches!(command, C::Consume(_) | C::Cancel { .. })
            || matches!(command, C::Move(it) if matches!(it.step, MoveStep::Acquire | MoveStep::Remove)),
        // The next active node needs `Hello` to recognize this boot.
        survives_failover: matches!(command, C::Consume(_) | C::Count | C::Hello),
    }
}
