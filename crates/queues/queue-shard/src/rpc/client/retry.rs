//! The policy for each kind of command whose reply, caller or leader is gone.
//!
//! Resending an unacknowledged command is not a retry: it keeps its number, by which the queue
//! recognizes a duplicate. A duplicate changes nothing. A classic queue skips it. A quorum queue or
//! stream does not store its replies, so it reconstructs one or answers [`Reply::Lost`]. A retry
//! submits an *applied* command under a new number, so that it runs twice, unless the queue has
//! declined it with [`Reply::Recalling`]. That reply arrives with the report of applied commands.
//!
//! A request whose caller has timed out is not retried, and is withdrawn where that is cheap. It
//! may still take effect, so a timeout never means that the queue is unchanged.
//!
//! A new request needs:
//!
//! - a variant of [`QueueCommand`] just before `Invalid`, and of [`Reply`] at its end, because
//!   their positions are part of the log and of the peer protocol;
//! - a sender that uses it only from the [cluster version](model::version) that adds it;
//! - the arms that the compiler asks for: in `retry_policy` and [`Duplicate::of`] here, in
//!   `apply_remote_command` of `queue-classic`, and in `apply_command` of `queue-quorum`, which must
//!   also reply if the queue has been deleted or its store does not know the request (`Context::ignore`);
//! - an entry in `failover::depends_on_consumers`, if the consumers of other nodes affect its result;
//! - an entry in `move_publishes_last`, if it would destroy held publishes by overtaking them.

use model::id::ConsumerId;

use crate::command::MoveStep;
use crate::rpc::command::{QueueCommand, SeqRange};
use crate::rpc::response::Reply;

/// The consumer is cancelled either way. `true` would only ask the caller to delete an auto-delete
/// queue, which its leader requests too.
const CANCELLED: Reply = Reply::Cancelled(false);
/// A retry would drop the messages published since. A replica that remembers the count corrects it.
pub const PURGED: Reply = Reply::Purged(0);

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
        C::Cancel { .. } => Guess(CANCELLED),
        C::Purge => Guess(PURGED),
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
        C::Detach { .. } | C::ConnectionLost { .. } | C::Evict { .. } | C::Reclaim { .. } => Fail,
        // Sent by the node itself.
        C::Hello | C::Attach { .. } | C::Noop | C::Progress(_) | C::ForgetKeys { .. } => Fail,
        C::Skipped | C::RunAhead { .. } | C::TakeBack { .. } | C::Notes(_) => Fail,
        // Never submitted to a client.
        C::Configure(_) | C::Tick | C::Forwarded(_) | C::Version(_) => Fail,
        C::NodeRestarted { .. } | C::NodeLost { .. } | C::Invalid { .. } => Fail,
    };
    RetryPolicy {
        lost_reply,
        outlives_caller: matches!(command, C::Consume(_) | C::Cancel { .. })
            || matches!(command, C::Move(it) if matches!(it.step, MoveStep::Acquire | MoveStep::Remove)),
        // The next active node needs `Hello` to recognize this boot.
        survives_failover: matches!(
            command,
            C::Consume(_) | C::Count | C::Get { .. } | C::Purge | C::Delete(_) | C::Hello
        ),
    }
}

/// How a queue with a Raft group answers a command that it has already applied. Every command that
/// has a reply needs an answer, or its caller would wait until the next attach.
#[derive(Debug)]
pub enum Duplicate {
    /// The command has no reply.
    Silent,
    /// The real reply is not kept. After [`Reply::Lost`], the sender retries or fails the request.
    Reply(Reply),
    /// Repeats the refusal, if there was one.
    Publish,
    /// Resends the unsettled deliveries once more, which the sender skips.
    Attach { consumers: Vec<ConsumerId>, received: Vec<SeqRange> },
    /// Repeats whether the consumer has been subscribed.
    Consume(ConsumerId),
    /// Repeats [`Reply::Recalling`] if the purge has not run, and otherwise answers [`PURGED`].
    Purge,
    /// Answers with the present counts.
    Count,
    /// Repeats the message if it is still unsettled, and otherwise answers [`Reply::Lost`].
    Get,
}

impl Duplicate {
    /// There is no default arm, so that each new command needs a decision.
    pub fn of(command: QueueCommand) -> Self {
        use QueueCommand as C;
        match command {
            C::Publish(_) | C::Invalid { is_publish: true, .. } => Self::Publish,
            C::Attach { consumers, received } => Self::Attach { consumers, received },
            C::Consume(spec) => Self::Consume(spec.consumer),
            C::Count => Self::Count,
            C::Get { .. } => Self::Get,
            C::Cancel { .. } => Self::Reply(CANCELLED),
            C::Purge => Self::Purge,
            // The mover repeats the step under a new number.
            C::Move(_) => Self::Reply(Reply::Empty),
            // Its caller may already have a refusal, so only the sender may repeat it.
            C::Delete(_) => Self::Reply(Reply::Lost),
            C::Offsets(_) | C::CancelDelayed { .. } | C::Invalid { .. } => Self::Reply(Reply::Lost),
            C::Settle { .. } | C::SettleFetched { .. } | C::Touch | C::Skipped => Self::Silent,
            C::Sent { .. } | C::Limit { .. } | C::Grant { .. } | C::Credit { .. } => Self::Silent,
            C::Detach { .. } | C::ConnectionLost { .. } | C::Evict { .. } => Self::Silent,
            C::Hello | C::Noop | C::Progress(_) | C::ForgetKeys { .. } => Self::Silent,
            C::Configure(_) | C::Tick | C::Forwarded(_) | C::Version(_) => Self::Silent,
            C::NodeRestarted { .. } | C::NodeLost { .. } | C::Reclaim { .. } => Self::Silent,
            C::RunAhead { .. } | C::TakeBack { .. } | C::Notes(_) => Self::Silent,
        }
    }
}
