//! Product names and versions reported to tools.

pub const PRODUCT_NAME: &str = "Leveret";

pub const PRODUCT_VERSION: &str = env!("CARGO_PKG_VERSION");

/// The RabbitMQ version that Leveret is compatible with. Tools use it to select features.
pub const RABBITMQ_VERSION: &str = "4.3.0";

/// A placeholder: tools require a valid Erlang version.
pub const ERLANG_VERSION: &str = "27.0";
