//! Verifies the active copy before the other copy is given up, because even a stale copy can have
//! the only intact record of a message.

use std::sync::Arc;
use std::time::Duration;

use metadata::objects::Name;
use model::id::{QueueId, Seq};
use runtime::task;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::driver::Driver;
use crate::replicated_journal::reader::Reader;
use crate::transport::{Kind, PairSession};

/// How long the backup's requests are ignored after a verification has failed.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// The reason a copy could not be verified.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VerifyError {
    #[error("the node does not serve the journal")]
    NotServed,
    #[error("message {seq} of queue '{queue}' in vhost '{vhost}' is unreadable")]
    Unreadable { vhost: Name, queue: Name, seq: Seq },
    #[error("the check of its files failed: {0}")]
    Files(String),
}

impl Driver {
    /// Reads every message, and repairs those that an attached backup can supply.
    fn verify(&self) -> impl Future<Output = Result<(), VerifyError>> + use<> {
        let reader = self.replicated().map(Reader::new);
        let (router, name) = (Arc::clone(&self.cx.router), Arc::clone(&self.name));
        async move {
            let mut reader = reader.ok_or(VerifyError::NotServed)?;
            let ids: Vec<QueueId> =
                router.state().queues_in_journal(&name).map(|queue| queue.id).collect();
            for id in ids {
                if let Err(seq) = reader.verify(id).await.ok_or(VerifyError::NotServed)? {
                    let (vhost, queue) = router.state().queue_label(id);
                    return Err(VerifyError::Unreadable { vhost, queue, seq });
                }
            }
            let checked = reader.check_files().await.ok_or(VerifyError::NotServed)?;
            checked.map_err(|error| VerifyError::Files(error.to_string()))
        }
    }

    /// Verifies the copy for an operator's command, unless that is abandoned first.
    pub(super) fn verify_for_operator(&self, mut reply: oneshot::Sender<Result<(), VerifyError>>) {
        let verification = self.verify();
        task::spawn(async move {
            tokio::select! {
                biased;
                () = reply.closed() => {}
                result = verification => drop(reply.send(result)),
            }
        });
    }

    /// Answers [`Kind::Verify`] if the copy is intact. A backup sends it when it lacks the space
    /// for a second copy.
    pub(super) fn verify_for_backup(&mut self, session: PairSession) {
        if !self.verify_task.as_ref().is_none_or(JoinHandle::is_finished) {
            return;
        }
        let verification = self.verify();
        let (transport, name) = (Arc::clone(&self.cx.transport), Arc::clone(&self.name));
        self.verify_task = Some(task::spawn(async move {
            match verification.await {
                Ok(()) => {
                    transport.send(session.peer, Kind::Verified.encode(session, &[]));
                }
                Err(VerifyError::NotServed) => {}
                Err(error) => {
                    tracing::error!(
                        journal = %name, %error,
                        "the backup keeps its old copy for a repair and has no space for a new \
                         one; free disk space on that node"
                    );
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }));
    }
}
