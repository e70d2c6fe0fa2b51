//! The policy for each kind of command whose reply, caller or leader is gone.
//!
//! Resending an unacknowledged command is not a retry: it keeps its number, by which the queue
//! recognizes it. A retry submits an *applied* command under a new number, so that it runs twice.

use model::id::ConsumerId;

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
    const NO_REPLY: (LostReply, bool, bool) = (Fail, false, false);
    let (lost_reply, outlives_caller, survives_failover) = match command {
        C::Consume(spec) => (GuessFromConsumer(spec.consumer), true, true),
        // The consumer is cancelled either way. `true` would only ask the caller to delete an
        // auto-delete queue, and a queue with a Raft group never answers that.
        C::Cancel { .. } => (Guess(Reply::Cancelled(false)), true, false),
        // The count is only reported, whereas a retry would drop the messages published since.
        C::Purge => (Guess(Reply::Purged(0)), false, false),
        // The mover repeats the step itself.
        C::Move(_) => (Fail, true, false),
        // A retry would report that the message was no longer pending.
        C::CancelDelayed { .. } => (Fail, false, false),
        // The attach has resent the reply to a get that holds a message, so this one holds none.
        // Offset commands are idempotent.
        C::Get { .. } | C::Offsets(_) => (Retry, false, false),
        C::Count => (Retry, false, true),
        // A refused deletion has changed nothing, and an accepted one is final.
        C::Delete(_) => (Retry, false, false),
        // It has no reply, but the queue must recognize the new boot.
        C::Hello => (Fail, false, true),
        // Sent on behalf of connections.
        C::Publish(_) | C::Settle { .. } | C::Sent { .. } | C::Touch => NO_REPLY,
        C::Limit { .. } | C::Grant { .. } | C::Credit { .. } => NO_REPLY,
        C::Detach { .. } | C::ConnectionLost { .. } | C::Evict { .. } => NO_REPLY,
        // Sent by the node itself.
        C::Attach { .. } | C::Noop | C::Progress(_) | C::ForgetKeys { .. } => NO_REPLY,
        // Never submitted to a client.
        C::Configure(_) | C::Tick | C::Forwarded(_) | C::Version(_) => NO_REPLY,
        C::NodeRestarted { .. } | C::NodeLost { .. } | C::Invalid { .. } => NO_REPLY,
    };
    RetryPolicy { lost_reply, outlives_caller, survives_failover }
}
