//! Product names and versions reported to tools.

pub const PRODUCT_NAME: &str = "Leveret";

pub const PRODUCT_VERSION: &str = env!("CARGO_PKG_VERSION");

/// The RabbitMQ version that Leveret is compatible with. Tools use it to select features.
pub const RABBITMQ_VERSION: &str = "4.3.0";

/// A placeholder: tools require a valid Erlang version.
pub const ERLANG_VERSION: &str = "27.0";

pub const ERLANG_FULL_VERSION: &str = "Erlang/OTP 27 (none: Leveret is not written in Erlang)";

pub const CRYPTO_LIBRARY: &str = "rustls with ring";
