//! Requests to declare or delete queues, exchanges and bindings. Each behaves like the
//! corresponding AMQP method, including the permission checks for `user`.

use amq_protocol_types::FieldTable;
use auth::Principal;

/// `PUT /queues/VHOST/NAME`.
#[derive(Debug, Clone)]
pub struct QueueDeclaration {
    pub vhost: String,
    /// If empty, the broker generates a name.
    pub queue: String,
    pub durable: bool,
    /// Delete the queue when its last consumer is cancelled.
    pub auto_delete: bool,
    pub arguments: FieldTable,
    pub user: Principal,
}

/// `DELETE /queues/VHOST/NAME`.
#[derive(Debug, Clone)]
pub struct QueueDeletion {
    pub vhost: String,
    pub queue: String,
    /// Refuse if the queue has consumers.
    pub if_unused: bool,
    /// Refuse if the queue has ready messages.
    pub if_empty: bool,
    pub user: Principal,
}

/// `PUT /exchanges/VHOST/NAME`.
#[derive(Debug, Clone)]
pub struct ExchangeDeclaration {
    pub vhost: String,
    pub exchange: String,
    /// The exchange type, such as `topic`.
    pub kind: String,
    pub durable: bool,
    /// Delete the exchange when its last binding is removed.
    pub auto_delete: bool,
    /// Clients cannot publish to an internal exchange.
    pub internal: bool,
    pub arguments: FieldTable,
    pub user: Principal,
}

/// `DELETE /exchanges/VHOST/NAME`.
#[derive(Debug, Clone)]
pub struct ExchangeDeletion {
    pub vhost: String,
    pub exchange: String,
    /// Refuse if the exchange is the source of any binding.
    pub if_unused: bool,
    pub user: Principal,
}

/// `POST` and `DELETE` below `/bindings/VHOST`.
#[derive(Debug, Clone)]
pub struct BindingRequest {
    pub vhost: String,
    /// The source exchange.
    pub source: String,
    /// The destination queue or exchange.
    pub destination: String,
    pub to_queue: bool,
    pub routing_key: String,
    pub arguments: FieldTable,
    pub user: Principal,
}
