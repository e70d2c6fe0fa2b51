//! Minimal AMQP and HTTP clients on the simulated network. Client libraries start threads.

pub(crate) mod amqp;
pub(crate) mod http;

pub(crate) const AMQP_PORT: u16 = 5672;
pub(crate) const METRICS_PORT: u16 = 15692;
pub(crate) const HTTP_PORT: u16 = 15672;
