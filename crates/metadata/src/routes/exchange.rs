//! An exchange in the routing table.

use std::sync::Arc;

use crate::objects::Name;
use crate::objects::exchange::{Exchange, ExchangeKind};
use crate::routes::table::BindingTable;

/// The bindings of an exchange and the properties needed for publishing.
#[derive(Debug, Clone)]
pub struct ExchangeRoutes {
    pub name: Name,
    pub kind: ExchangeKind,
    pub durable: bool,
    /// Clients cannot publish to an internal exchange.
    pub internal: bool,
    /// The effective alternate exchange, from the argument or policy.
    pub alternate: Option<Name>,
    pub(super) table: BindingTable,
}

impl ExchangeRoutes {
    pub(super) fn new(exchange: &Exchange, alternate: Option<Name>) -> Self {
        Self {
            name: Arc::clone(&exchange.name),
            kind: exchange.kind,
            durable: exchange.durable,
            internal: exchange.internal,
            alternate,
            table: BindingTable::new(exchange),
        }
    }
}
