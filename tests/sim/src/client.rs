//! Minimal clients on the simulated network. Client libraries start threads.

pub(crate) mod amqp;
pub(crate) mod http;
pub(crate) mod mqtt;
pub(crate) mod stomp;

pub(crate) const AMQP_PORT: u16 = 5672;
pub(crate) const MQTT_PORT: u16 = 1883;
pub(crate) const STOMP_PORT: u16 = 61613;
pub(crate) const METRICS_PORT: u16 = 15692;
pub(crate) const HTTP_PORT: u16 = 15672;
