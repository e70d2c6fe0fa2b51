//! An exchange in the routing table.

use std::sync::Arc;

use crate::objects::Name;
use crate::objects::exchange::{Exchange, ExchangeKind};
use crate::routes::table::BindingTable;
use crate::routes::targets::Target;

/// The bindings of an exchange and the properties needed for publishing.
#[derive(Debug, Clone)]
pub struct ExchangeRoutes {
    pub name: Name,
    /// See [`Exchange::routing_kind`].
    pub kind: ExchangeKind,
    pub durable: bool,
    /// Clients cannot publish to an internal exchange.
    pub internal: bool,
    /// The effective alternate exchange, from the argument or policy.
    pub alternate: Option<Name>,
    pub(super) table: BindingTable,
    /// Set for a delayed exchange.
    pub(super) delay_queue: Option<Target>,
}

impl ExchangeRoutes {
    pub(super) fn new(exchange: &Exchange, alternate: Option<Name>) -> Self {
        Self {
            name: Arc::clone(&exchange.name),
            kind: exchange.routing_kind(),
            durable: exchange.durable,
            internal: exchange.internal,
            alternate,
            table: BindingTable::new(exchange),
            delay_queue: None,
        }
    }
}
