//! A connection for declarations, to this cluster or to another broker.

use admin_api::links::{EndpointUri, RemoteUri};
use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::exchange::{self, AMQPMethod as Exchange};
use amq_protocol::protocol::queue::{self, AMQPMethod as Queue};
use amqp_client::{Client, Error};
use client_api::request::{Binding, ExchangeDeclare, QueueDeclare, Reply, Request};
use gateway::in_process::{CHANNEL, LocalConnection};
use model::refusal::{code, is_channel_error};

use crate::budget::SocketShare;
use crate::context::LinkContext;
use crate::{local, remote};

/// A change or lookup of one object. Names have at most 255 bytes.
#[derive(Debug, Clone)]
pub(crate) enum Operation {
    Exchange(ExchangeDeclare),
    Queue(QueueDeclare),
    Bind(Binding),
    /// Of an exchange from another.
    Unbind(Binding),
    DeleteExchange(String),
    DeleteQueue {
        queue: String,
        if_empty: bool,
    },
}

/// The ready messages and the consumers of a declared queue; zeros for other operations.
pub(crate) type Counts = (u32, u32);

/// The code and the text with which a broker has refused an operation, without credentials.
pub(crate) type Refused = (u16, String);

/// The errors of its methods mean that it is unusable.
pub(crate) struct Control<'a> {
    cx: &'a LinkContext,
    uri: &'a EndpointUri,
    peer: Peer<'a>,
}

enum Peer<'a> {
    Local(LocalConnection),
    Remote { client: Box<Client>, address: &'a RemoteUri, _socket: SocketShare },
}

impl<'a> Control<'a> {
    /// `end` distinguishes it from the link's other connections.
    pub(crate) async fn open(
        cx: &'a LinkContext,
        end: &str,
        uri: &'a EndpointUri,
    ) -> Result<Self, String> {
        let peer = match &uri.remote {
            None => Peer::Local(local::connect(cx, &format!("{end} setup"), uri).await?),
            Some(address) => Peer::connect(cx, uri, address).await?,
        };
        Ok(Self { cx, uri, peer })
    }

    pub(crate) fn cluster_name(&self) -> String {
        match &self.peer {
            Peer::Local(_) => self.cx.host.cluster_name(&self.cx.gateway.metadata_store.state()),
            Peer::Remote { client, .. } => client.cluster_name.clone(),
        }
    }

    /// Performs an operation that the broker may refuse.
    pub(crate) async fn attempt(
        &mut self,
        operation: Operation,
    ) -> Result<Result<Counts, Refused>, String> {
        let uri = self.uri;
        let (client, address) = match &mut self.peer {
            Peer::Remote { client, address, .. } => (client, *address),
            Peer::Local(connection) => {
                return match Box::pin(connection.call(operation.into_request())).await {
                    Ok(Reply::QueueDeclared { messages, consumers, .. }) => {
                        Ok(Ok((messages, consumers)))
                    }
                    Ok(_) => Ok(Ok((0, 0))),
                    Err(error) if is_channel_error(error.code) => {
                        Ok(Err((error.code, remote::redact(uri, &error.to_string()))))
                    }
                    Err(error) => Err(local::failure("use", &uri.to_string(), &error)),
                };
            }
        };
        let failure = |error: Error| remote::describe_failure(uri, &error);
        match client.call(operation.into_method()).await {
            Ok(AMQPClass::Queue(Queue::DeclareOk(it))) => {
                Ok(Ok((it.message_count, it.consumer_count)))
            }
            Ok(_) => Ok(Ok((0, 0))),
            Err(Error::Closed { code, text, .. }) if is_channel_error(code) => {
                client.reopen_channel().await.map_err(failure)?;
                Ok(Err((code, remote::redact(uri, &text))))
            }
            // RabbitMQ 3 closes the connection for an unknown type of exchange.
            Err(Error::Closed { code: code::COMMAND_INVALID, text, .. }) => {
                self.peer = Peer::connect(self.cx, uri, address).await?;
                Ok(Err((code::PRECONDITION_FAILED, remote::redact(uri, &text))))
            }
            Err(error) => Err(failure(error)),
        }
    }

    /// Performs an operation that must succeed.
    pub(crate) async fn perform(&mut self, operation: Operation) -> Result<Counts, String> {
        self.attempt(operation).await?.map_err(|refused| self.describe(&refused))
    }

    /// Performs a passive declaration. Returns `None` if the object is missing.
    pub(crate) async fn find(&mut self, operation: Operation) -> Result<Option<Counts>, String> {
        match self.attempt(operation).await? {
            Ok(counts) => Ok(Some(counts)),
            Err((code::NOT_FOUND, _)) => Ok(None),
            Err(refused) => Err(self.describe(&refused)),
        }
    }

    pub(crate) fn describe(&self, (_, text): &Refused) -> String {
        format!("{} refused a declaration: {text}", self.uri)
    }

    /// Keeps an idle connection alive, and returns why it has ended. Cancel safe.
    pub(crate) async fn closed(&mut self) -> String {
        let client = match &mut self.peer {
            Peer::Local(it) => {
                return local::failure("use", &self.uri.to_string(), &it.closed().await);
            }
            Peer::Remote { client, .. } => client,
        };
        loop {
            let result = match client.input.next_event().map(|event| event.is_some()) {
                Ok(true) => {
                    tokio::task::yield_now().await;
                    Ok(())
                }
                Ok(false) => client.drive_io().await,
                Err(error) => Err(error),
            };
            if let Err(error) = result {
                return remote::describe_failure(self.uri, &error);
            }
        }
    }

    pub(crate) async fn close(self) {
        match self.peer {
            Peer::Local(mut connection) => connection.close().await,
            Peer::Remote { client, .. } => drop(client.close().await),
        }
    }
}

impl<'a> Peer<'a> {
    async fn connect(
        cx: &LinkContext,
        uri: &EndpointUri,
        address: &'a RemoteUri,
    ) -> Result<Self, String> {
        let (client, socket) = Box::pin(remote::connect(cx, uri, address)).await?;
        Ok(Self::Remote { client: Box::new(client), address, _socket: socket })
    }
}

impl Operation {
    pub(crate) fn find_exchange(name: &str) -> Self {
        Self::Exchange(ExchangeDeclare {
            exchange: name.to_owned(),
            passive: true,
            ..<_>::default()
        })
    }

    pub(crate) fn find_queue(name: &str) -> Self {
        Self::Queue(QueueDeclare { queue: name.to_owned(), passive: true, ..<_>::default() })
    }

    fn into_request(self) -> Request {
        let channel = CHANNEL;
        match self {
            Self::Exchange(it) => Request::ExchangeDeclare(ExchangeDeclare { channel, ..it }),
            Self::Queue(it) => Request::QueueDeclare(QueueDeclare { channel, ..it }),
            Self::Bind(it) => Request::Bind(Binding { channel, ..it }),
            Self::Unbind(it) => Request::Unbind(Binding { channel, ..it }),
            Self::DeleteExchange(exchange) => {
                Request::ExchangeDelete { channel, exchange, if_unused: false }
            }
            Self::DeleteQueue { queue, if_empty } => {
                Request::QueueDelete { channel, queue, if_unused: false, if_empty }
            }
        }
    }

    fn into_method(self) -> AMQPClass {
        let nowait = false;
        match self {
            Self::Exchange(ExchangeDeclare {
                exchange,
                kind,
                passive,
                durable,
                auto_delete,
                internal,
                arguments,
                ..
            }) => {
                let (exchange, kind) = (exchange.into(), kind.into());
                let it = exchange::Declare {
                    exchange,
                    kind,
                    passive,
                    durable,
                    auto_delete,
                    internal,
                    nowait,
                    arguments,
                };
                AMQPClass::Exchange(Exchange::Declare(it))
            }
            Self::Queue(QueueDeclare {
                queue,
                passive,
                durable,
                exclusive,
                auto_delete,
                arguments,
                ..
            }) => {
                let queue = queue.into();
                let it = queue::Declare {
                    queue,
                    passive,
                    durable,
                    exclusive,
                    auto_delete,
                    nowait,
                    arguments,
                };
                AMQPClass::Queue(Queue::Declare(it))
            }
            Self::Bind(Binding {
                source, destination, to_queue, routing_key, arguments, ..
            }) => {
                let [source, destination, routing_key] =
                    [source, destination, routing_key].map(Into::into);
                if to_queue {
                    let it = queue::Bind {
                        queue: destination,
                        exchange: source,
                        routing_key,
                        nowait,
                        arguments,
                    };
                    return AMQPClass::Queue(Queue::Bind(it));
                }
                AMQPClass::Exchange(Exchange::Bind(exchange::Bind {
                    destination,
                    source,
                    routing_key,
                    nowait,
                    arguments,
                }))
            }
            Self::Unbind(Binding { source, destination, routing_key, arguments, .. }) => {
                let [source, destination, routing_key] =
                    [source, destination, routing_key].map(Into::into);
                AMQPClass::Exchange(Exchange::Unbind(exchange::Unbind {
                    destination,
                    source,
                    routing_key,
                    nowait,
                    arguments,
                }))
            }
            Self::DeleteExchange(name) => AMQPClass::Exchange(Exchange::Delete(exchange::Delete {
                exchange: name.into(),
                ..<_>::default()
            })),
            Self::DeleteQueue { queue, if_empty } => {
                AMQPClass::Queue(Queue::Delete(queue::Delete {
                    queue: queue.into(),
                    if_empty,
                    ..<_>::default()
                }))
            }
        }
    }
}
