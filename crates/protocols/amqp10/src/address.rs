//! The addresses of RabbitMQ 4 and 3, and the bare names of JMS.

use amqp10_codec::address::decode;
use fe2o3_amqp_types::definitions::AmqpError;

use crate::failure::Failure;

const TOPIC_EXCHANGE: &str = "amq.topic";

/// Where messages go or come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Address {
    /// Empty for a queue.
    pub(crate) exchange: String,
    /// The routing key, or the name of a queue.
    pub(crate) key: String,
    pub(crate) form: Form,
}

/// The behaviour that the form of an address selects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    Plain,
    /// `/queue/NAME` is declared if it does not exist.
    DeclaredQueue,
    /// A topic needs no subscribers. `/exchange/NAME` takes its key from each message's subject.
    Topic,
    KeyedBySubject,
}

impl Address {
    pub(crate) fn of_queue(name: String) -> Self {
        Self { exchange: String::new(), key: name, form: Form::Plain }
    }

    /// `is_topic` decides what a bare name means.
    pub(crate) fn parse(text: &str, is_topic: bool) -> Result<Self, Failure> {
        Self::try_parse(text, is_topic).ok_or_else(|| {
            Failure::link(
                AmqpError::InvalidField,
                format!(
                    "invalid address '{text:.255}'; use /queues/NAME, /exchanges/NAME or \
                     /exchanges/NAME/KEY, with percent-encoded names of at most 255 bytes"
                ),
            )
        })
    }

    fn try_parse(text: &str, is_topic: bool) -> Option<Self> {
        let new = |exchange: &str, key: &str, form| {
            let is_valid = key.len() <= 255 && !(exchange.is_empty() && key.is_empty());
            is_valid.then(|| Self { exchange: exchange.to_owned(), key: key.to_owned(), form })
        };
        let Some(path) = text.strip_prefix('/') else {
            return if is_topic {
                new(TOPIC_EXCHANGE, text, Form::Topic)
            } else {
                new("", text, Form::Plain)
            };
        };
        let (kind, rest) =
            path.strip_prefix("amq/queue/").map(|it| ("queues", it)).or(path.split_once('/'))?;
        match (kind, rest.split_once('/')) {
            ("queues", _) => new("", &decode(rest)?, Form::Plain),
            ("queue", _) => new("", &decode(rest)?, Form::DeclaredQueue),
            ("topic", _) => new(TOPIC_EXCHANGE, &decode(rest)?, Form::Topic),
            ("exchanges" | "exchange", Some((name, key))) => {
                new(&decode(name)?, &decode(key)?, Form::Plain)
            }
            ("exchanges", None) => new(&decode(rest)?, "", Form::Plain),
            ("exchange", None) => new(&decode(rest)?, "", Form::KeyedBySubject),
            _ => None,
        }
    }

    pub(crate) fn queue(&self) -> Option<&str> {
        self.exchange.is_empty().then_some(&*self.key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_address_is_parsed() {
        for (text, is_topic, expected) in [
            ("/queues/a%2Fb%20%C3%BC", false, Some(("", "a/b ü", Form::Plain))),
            ("/amq/queue/q", true, Some(("", "q", Form::Plain))),
            ("/queue/q", false, Some(("", "q", Form::DeclaredQueue))),
            ("a%2F/b", false, Some(("", "a%2F/b", Form::Plain))),
            ("prices.*", true, Some(("amq.topic", "prices.*", Form::Topic))),
            ("/topic/a.b", false, Some(("amq.topic", "a.b", Form::Topic))),
            ("/exchanges/x", false, Some(("x", "", Form::Plain))),
            ("/exchanges/x/k%2F", false, Some(("x", "k/", Form::Plain))),
            ("/exchange/x", false, Some(("x", "", Form::KeyedBySubject))),
            ("/exchange/x/k", false, Some(("x", "k", Form::Plain))),
            ("", false, None),
            ("/queues/", false, None),
            ("/queues/a/b", false, None),
            ("/queues/%FF", false, None),
            ("/exchanges/x/a/b", false, None),
            ("/other/q", false, None),
            (&"q".repeat(256), false, None),
        ] {
            let parsed = Address::parse(text, is_topic).ok();
            assert_eq!(
                parsed.as_ref().map(|it| (&*it.exchange, &*it.key, it.form)),
                expected,
                "{text}"
            );
        }
    }
}
