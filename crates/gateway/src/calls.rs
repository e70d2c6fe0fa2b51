//! Dispatches the requests that have a reply, and implements consume, cancel, get and purge.

use std::sync::Arc;

use client_api::request::{ChannelId, Consume, Delivery, Error, FetchedMessage, Reply, Request};
use metadata::arguments;
use model::id::{ConsumerId, QueueId};
use model::time::Millis;
use queue_shard::command::{Command, Consume as Subscribe, ConsumeResult, GetResult, QueueOp};
use queue_shard::credit::StandingCredit;

use crate::{Gateway, reply_to, to_amqp_error};

impl Gateway {
    /// Handles a request that has a reply, after flushing the commands staged before it.
    pub(super) async fn handle_call(&mut self, request: Request) -> Reply {
        self.flush();
        self.auto_delete().await;
        self.refresh_metadata();
        match self.dispatch_call(request).await {
            Ok(reply) => reply,
            Err(error) => Reply::Refused(error),
        }
    }

    async fn dispatch_call(&mut self, request: Request) -> Result<Reply, Error> {
        match request {
            Request::Authenticate { mechanism, client_properties } => {
                self.authenticate(mechanism, client_properties).await
            }
            Request::Open { vhost } => self.open_vhost(&vhost).await.map(|()| Reply::Done),
            Request::UpdateSecret { .. } => self.update_secret().map(|()| Reply::Done),
            Request::ChannelOpen { .. } => self.channel_open().await.map(|()| Reply::Done),
            Request::ExchangeDeclare(declare) => {
                self.exchange_declare(declare).await.map(|()| Reply::Done)
            }
            Request::ExchangeDelete { exchange, if_unused, .. } => {
                self.exchange_delete(exchange, if_unused).await.map(|()| Reply::Done)
            }
            Request::Bind(binding) => self.bind(binding, true).await.map(|()| Reply::Done),
            Request::Unbind(binding) => self.bind(binding, false).await.map(|()| Reply::Done),
            Request::QueueDeclare(declare) => self.queue_declare(declare).await,
            Request::QueuePurge { queue, .. } => self.queue_purge(&queue).await,
            Request::QueueDelete { queue, if_unused, if_empty, .. } => {
                self.queue_delete(&queue, if_unused, if_empty).await
            }
            Request::Consume(consume) => self.consume(consume).await,
            Request::Cancel { channel, consumer, queue } => {
                self.cancel(channel, consumer, queue).await.map(|()| Reply::Done)
            }
            Request::Get { channel, queue, no_ack, max_bytes } => {
                self.get(channel, &queue, no_ack, max_bytes).await
            }
            Request::Commit { publishes, settlements, .. } => {
                self.commit(publishes, settlements).await.map(|()| Reply::Done)
            }
            Request::Closing => {
                self.on_close().await;
                Ok(Reply::Done)
            }
            Request::Publish(_)
            | Request::Settle { .. }
            | Request::RequireGrants { .. }
            | Request::Grant { .. }
            | Request::ConsumerEnded { .. }
            | Request::ChannelClosed { .. } => Err(Error {
                code: 541,
                text: "asynchronous request was submitted as a call".into(),
            }),
        }
    }

    async fn queue_purge(&mut self, queue: &str) -> Result<Reply, Error> {
        let id = self.check_readable(queue)?;
        let purged =
            self.call_shard(id, |reply_tx| Command::Queue(id, QueueOp::Purge { reply_tx })).await?;
        let Some(count) = purged else { return Err(self.queue_not_found_error(queue)) };
        Ok(Reply::Count(u32::try_from(count).unwrap_or(u32::MAX)))
    }

    /// The 404 error for a queue that its shard cannot find: either the queue was deleted after
    /// this connection's metadata snapshot was taken, or its home node is down.
    pub(super) fn queue_not_found_error(&self, queue: &str) -> Error {
        if let Some(session) = &self.session
            && let Some(record) = session.state.queue(&session.vhost, queue)
            && self.is_remote_classic(record)
            && self.node.router.state().queue_by_id(record.id).is_some()
            && (record.journal.is_some() || !self.is_home_connected(record))
        {
            return self.home_down_error(record);
        }
        let vhost = self.session.as_ref().map_or("", |session| &session.vhost);
        Error { code: 404, text: format!("no queue '{queue}' in vhost '{vhost}'") }
    }

    /// Checks read permission and exclusive ownership, and returns the queue's ID.
    fn check_readable(&self, queue: &str) -> Result<QueueId, Error> {
        let session = self.session()?;
        let queue = session
            .state
            .check_use_queue(&session.vhost, queue, Some(self.id()), Some(&session.access))
            .map_err(to_amqp_error)?;
        Ok(queue.id)
    }

    /// The acknowledgement timeout of a queue, from its arguments, its policies or the configuration.
    fn consumer_timeout(&mut self, queue: QueueId) -> Option<Millis> {
        if self.last_timeout.is_none_or(|(cached, _)| cached != queue) {
            let state = &self.session.as_ref()?.state;
            let queue_timeout = state.effective_queue(state.queue_by_id(queue)?).consumer_timeout;
            self.last_timeout = Some((
                queue,
                queue_timeout.or(self.node.metadata_store.local_node.consumer_timeout),
            ));
        }
        self.last_timeout?.1
    }

    async fn get(
        &mut self,
        channel: ChannelId,
        queue: &str,
        no_ack: bool,
        max_bytes: u64,
    ) -> Result<Reply, Error> {
        let id = self.check_readable(queue)?;
        let connection = self.id();
        let result = self
            .call_shard(id, |reply_tx| {
                Command::Queue(id, QueueOp::Get { connection, no_ack, max_bytes, reply_tx })
            })
            .await?;
        match result {
            GetResult::Message { seq, redelivered, message, remaining } => {
                let delivery =
                    Delivery { channel, consumer: None, queue: id, seq, redelivered, message };
                self.trace_delivery(&delivery);
                let counters = self.delivery_counters(id);
                counters.get += u64::from(!no_ack);
                counters.get_no_ack += u64::from(no_ack);
                counters.redeliver += u64::from(redelivered);
                let remaining = u32::try_from(remaining).unwrap_or(u32::MAX);
                let timeout = if no_ack { None } else { self.consumer_timeout(id) };
                Ok(Reply::Get(Some(FetchedMessage { delivery, remaining, timeout })))
            }
            GetResult::TooLarge(bytes) => Ok(Reply::TooLarge(bytes)),
            GetResult::Empty => {
                self.delivery_counters(id).get_empty += 1;
                Ok(Reply::Get(None))
            }
            GetResult::NoQueue => Err(self.queue_not_found_error(queue)),
            GetResult::SingleActive => {
                let vhost = &self.session()?.vhost;
                Err(Error {
                    code: 405,
                    text: format!(
                        "cannot obtain access to queue '{queue}' in vhost '{vhost}'. basic.get operations are not \
                         supported by queues with single active consumer"
                    ),
                })
            }
        }
    }

    async fn consume(&mut self, consume: Consume) -> Result<Reply, Error> {
        if consume.queue == reply_to::PSEUDO_QUEUE_NAME {
            return self.consume_replies(&consume);
        }
        let id = self.check_readable(&consume.queue)?;
        let session = self.session()?;
        metadata::limits::check_session_table("the argument table", &consume.arguments)
            .map_err(to_amqp_error)?;
        let priority = match consume.arguments.inner().get("x-priority") {
            None => 0,
            Some(value) => arguments::as_integer(value).ok_or_else(|| Error {
                code: 406,
                text: format!(
                    "invalid arg 'x-priority' for queue '{}' in vhost '{}': \"expected integer, got {}\"",
                    consume.queue,
                    session.vhost,
                    arguments::type_name(value)
                ),
            })?,
        };
        let timeout = match arguments::integer(&consume.arguments, "x-consumer-timeout") {
            Some(timeout) if timeout > 0 => Some(Millis(timeout.unsigned_abs())),
            Some(_) => {
                return Err(Error {
                    code: 406,
                    text: "invalid x-consumer-timeout of a consumer: it must be above 0".into(),
                });
            }
            None => None,
        };
        let session = self.session()?;
        let (user, vhost) = (Arc::clone(&session.access.user.name), Arc::clone(&session.vhost));
        let connection = Arc::clone(&self.handle);
        let consumer = self.node.next_consumer_id();
        let name = consume.queue;
        let window = self.node.config.consumer_window;
        let credit = StandingCredit::reserve(
            &self.node.memory.consumer_credit,
            &self.consumer_credit,
            window,
        );
        let result = self
            .call_shard(id, |reply_tx| {
                Command::consume(Subscribe {
                    queue: id,
                    consumer,
                    connection,
                    channel: consume.channel,
                    tag: consume.tag,
                    no_ack: consume.no_ack,
                    exclusive: consume.exclusive,
                    priority: i32::try_from(priority).unwrap_or(if priority < 0 {
                        i32::MIN
                    } else {
                        i32::MAX
                    }),
                    timeout,
                    flow: consume.flow,
                    credit,
                    arguments: consume.arguments,
                    user,
                    reply_tx,
                })
            })
            .await?;
        match result {
            ConsumeResult::Subscribed => {
                let timeout = timeout.or_else(|| self.consumer_timeout(id));
                Ok(Reply::Consuming { consumer, queue: id, timeout })
            }
            ConsumeResult::ExclusiveUse => Err(Error {
                code: 403,
                text: format!("queue '{name}' in vhost '{vhost}' in exclusive use"),
            }),
            ConsumeResult::NoQueue => Err(self.queue_not_found_error(&name)),
        }
    }

    /// Registers a direct reply-to consumer. Each channel can have at most one.
    fn consume_replies(&mut self, consume: &Consume) -> Result<Reply, Error> {
        let access = &self.session()?.access;
        access.check_not_revoked().map_err(to_amqp_error)?;
        let vhost = access.vhost_incarnation;
        if !consume.no_ack {
            return Err(Error { code: 406, text: "reply consumer cannot acknowledge".into() });
        }
        if self.reply_consumers.contains_key(&consume.channel) {
            return Err(Error { code: 406, text: "reply consumer already set".into() });
        }
        let consumer = self.node.next_consumer_id();
        let name = self.node.reply_to.register(vhost, &self.handle, consume.channel, consumer);
        self.reply_consumers.insert(consume.channel, (consumer, name));
        Ok(Reply::Consuming { consumer, queue: reply_to::PSEUDO_QUEUE_ID, timeout: None })
    }

    async fn cancel(
        &mut self,
        channel: ChannelId,
        consumer: ConsumerId,
        queue: QueueId,
    ) -> Result<(), Error> {
        if queue == reply_to::PSEUDO_QUEUE_ID {
            if let Some((_, name)) = self.reply_consumers.remove(&channel) {
                self.node.reply_to.unregister(&name);
            }
            return Ok(());
        }
        let should_delete = self
            .call_shard(queue, |reply_tx| {
                Command::Queue(queue, QueueOp::Cancel { consumer, reply_tx })
            })
            .await?;
        if should_delete {
            self.delete_unused(queue).await?;
        }
        Ok(())
    }
}
