//! Scheduled messages, which are delayed whatever the type of their exchange. They wait in the delayed
//! exchange [`SCHEDULE_EXCHANGE`], whose queue routes each by its own exchange when it is due.

use std::sync::Arc;

use amq_protocol_types::{AMQPValue, FieldTable};
use client_api::request::{Error, Publish};
use metadata::command::{Command, DeclareExchange, InitialMembers};
use metadata::limits::Limits;
use metadata::objects::exchange::{ExchangeKind, SCHEDULE_EXCHANGE};
use metadata::routes::targets::Target;

use crate::{Gateway, VhostSession};

impl VhostSession {
    /// The queue in which a scheduled message to `exchange` waits.
    pub(crate) fn schedule(&self, exchange: &str) -> Result<Target, Error> {
        let queue = self.state.waiting_queue(&self.vhost, exchange).ok_or_else(|| {
            Error::unavailable(format!(
                "exchange '{SCHEDULE_EXCHANGE}' in vhost '{}', which holds scheduled messages, could \
                 not be declared; try again",
                self.vhost
            ))
        })?;
        Ok(Target::new(queue.id, true))
    }
}

impl Gateway {
    /// Whether `publish` is scheduled, but has no queue to wait in yet.
    #[inline]
    pub(crate) fn lacks_schedule(&self, publish: &Publish) -> bool {
        publish.is_scheduled()
            && self.phase.as_open().is_some_and(|it| {
                let exchange = publish.message.exchange();
                it.publishable_exchange(exchange).is_ok() && it.schedule(exchange).is_err()
            })
    }

    /// Declares the exchange that `publish` lacks. Any user who may publish the message causes this, so
    /// limits on declarations do not apply.
    pub(crate) async fn prepare_schedule(&mut self, publish: &Publish) {
        if let Some(session) = self.phase.as_open().filter(|_| self.lacks_schedule(publish))
            && session.authorize_publish(publish).await.is_ok()
        {
            let mut arguments = FieldTable::default();
            arguments.insert("x-delayed-type".into(), AMQPValue::LongString("direct".into()));
            let declare = Command::DeclareExchange(DeclareExchange {
                vhost: Arc::clone(&session.vhost),
                name: SCHEDULE_EXCHANGE.into(),
                kind: ExchangeKind::Delayed.as_str().into(),
                durable: true,
                auto_delete: false,
                internal: true,
                arguments,
                user: "leveret".into(),
                members: InitialMembers::default(),
            });
            // After a failure, the publish is refused.
            drop(self.cx.metadata_store.submit_within(declare, Limits::Import).await);
            self.refresh_metadata();
        }
    }
}
