//! Differential test: runs random operations on two brokers and compares the responses.
//!
//! Usage: `differential ADDRESS HTTP PEER_ADDRESS PEER_HTTP [SEEDS]
//! [FIRST]`, with addresses such as `127.0.0.1:5672`. Each seed gets a fresh virtual host on both
//! brokers. A difference in reply text only is printed once; any other difference ends the seed.
//! Operations on which the brokers differ intentionally are not generated. Set `DIFFER_TRACE` to
//! print every operation with the first broker's response.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::process::ExitCode;

use e2e::client::basic::MANDATORY;
use e2e::client::connect::ConnectOptions;
use e2e::client::topology::{AUTO_DELETE, DURABLE, EXCLUSIVE, INTERNAL, PASSIVE};
use e2e::client::{Client, ClientError, ClientResult};
use e2e::codec::{Table, Value};
use e2e::content::Properties;
use e2e::http::{Api, encode_segment};
use e2e::load::Rng;
use e2e::table;
use serde_json::json;

/// An operation that is generated once and run on both brokers.
#[derive(Debug, Clone)]
enum Operation {
    DeclareQueue(&'static str, u8, Table),
    DeclareExchange(&'static str, &'static str, u8, Table),
    Bind(&'static str, &'static str, &'static str, Table),
    Unbind(&'static str, &'static str, &'static str, Table),
    BindExchange(&'static str, &'static str, &'static str),
    UnbindExchange(&'static str, &'static str, &'static str),
    DeleteQueue(&'static str, bool, bool),
    DeleteExchange(&'static str, bool),
    Publish(&'static str, &'static str, Box<Properties>),
    Get(&'static str, bool),
    Settle(usize, u8),
    Purge(&'static str),
    Consume(&'static str, u8, Table),
    ConsumeReady(&'static str, usize),
    Cancel,
    Qos(u16),
    Recover,
    Reopen,
}

fn pick<T: Clone>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.below(choices.len())].clone()
}

const QUEUES: [&str; 5] = ["q0", "q1", "q2", "missing", "amq.own"];
const EXCHANGES: [&str; 8] =
    ["", "x0", "x1", "x2", "amq.direct", "amq.topic", "missing", "amq.own"];
const KEYS: [&str; 9] = ["", "a", "a.b", "a.*", "#", "a.#", "q0", "q1", "q2"];

fn random_queue_arguments(rng: &mut Rng) -> Table {
    let mut arguments = Table::default();
    for _ in 0..[0, 0, 1, 1, 2][rng.below(5)] {
        let (name, values): (&str, Vec<Value>) = match rng.below(15) {
            0 => ("x-max-length", vec![3.into(), 0.into(), (-1).into(), "x".into(), true.into()]),
            1 => ("x-max-length-bytes", vec![50.into(), (-1).into(), Value::F64(1.5)]),
            2 => ("x-message-ttl", vec![600_000.into(), (-1).into(), "1".into(), Value::Void]),
            3 => ("x-expires", vec![600_000.into(), 0.into(), (-5).into(), "1".into()]),
            4 => (
                "x-overflow",
                vec!["drop-head".into(), "reject-publish".into(), "bad".into(), 1.into()],
            ),
            5 => ("x-dead-letter-exchange", vec!["".into(), "x0".into(), 7.into()]),
            6 => ("x-dead-letter-routing-key", vec!["q1".into(), 7.into()]),
            7 => ("x-max-priority", vec![5.into(), 0.into(), 256.into(), (-1).into(), "5".into()]),
            8 => ("x-single-active-consumer", vec![true.into(), "yes".into()]),
            9 => ("x-queue-type", vec!["classic".into(), "bogus".into(), 1.into()]),
            10 => ("x-queue-mode", vec!["lazy".into(), "default".into(), "bogus".into()]),
            11 => ("x-queue-version", vec![1.into(), 2.into(), 3.into(), "2".into()]),
            12 => ("x-message-ttl", vec![4_294_967_296_i64.into(), i64::MAX.into()]),
            13 => ("x-own", vec![1.into(), "text".into()]),
            _ => ("x-expires", vec![4_294_967_296_i64.into(), i64::MAX.into()]),
        };
        if arguments.get(name).is_none() {
            arguments.insert(name, pick(rng, &values));
        }
    }
    arguments
}

fn random_properties(rng: &mut Rng) -> Properties {
    let mut properties = Properties::persistent();
    match rng.below(12) {
        0 => properties.priority = Some(pick(rng, &[0, 3, 9, 255])),
        1 => {
            let texts = ["600000", "-1", "x", "", "1.5", "99999999999", " 5"];
            properties.expiration = Some(pick(rng, &texts).into());
        }
        2 => properties.user_id = Some(pick(rng, &["guest", "other"]).into()),
        3 => {
            let values: [Value; 4] = [vec!["q1"].into(), "q1".into(), vec![1].into(), Value::Void];
            let name = pick(rng, &["CC", "BCC"]);
            properties.headers = Some(table! { name => pick(rng, &values) });
        }
        4 => properties.headers = Some(table! { "a" => 1, "b" => "z" }),
        5 => properties.delivery_mode = Some(pick(rng, &[0, 1, 3])),
        6 => properties.reply_to = Some("amq.rabbitmq.reply-to".into()),
        _ => {}
    }
    properties
}

fn random_operation(rng: &mut Rng) -> Operation {
    let queue = pick(rng, &QUEUES);
    let exchange = pick(rng, &EXCHANGES);
    let key = pick(rng, &KEYS);
    match rng.below(40) {
        0..8 => {
            let flags = pick(
                rng,
                &[DURABLE, DURABLE, DURABLE | AUTO_DELETE, PASSIVE, EXCLUSIVE, DURABLE | EXCLUSIVE],
            );
            Operation::DeclareQueue(queue, flags, random_queue_arguments(rng))
        }
        8..12 => {
            let kind = pick(rng, &["direct", "fanout", "topic", "headers", "bogus", "topic"]);
            let flags = pick(
                rng,
                &[DURABLE, DURABLE, DURABLE | AUTO_DELETE, PASSIVE, 0, DURABLE | INTERNAL],
            );
            let arguments = match rng.below(5) {
                0 => table! { "alternate-exchange" => pick(rng, &["x1", "missing"]) },
                1 => table! { "alternate-exchange" => 5 },
                _ => Table::default(),
            };
            Operation::DeclareExchange(exchange, kind, flags, arguments)
        }
        12..16 => {
            let arguments = match rng.below(6) {
                0 => table! { "x-match" => "any", "a" => 1 },
                1 => table! { "x-match" => "all", "a" => 1, "b" => "z" },
                2 => table! { "x-match" => "bogus" },
                3 => table! { "x-match" => 3 },
                _ => Table::default(),
            };
            if rng.below(3) == 0 {
                Operation::Unbind(queue, exchange, key, arguments)
            } else {
                Operation::Bind(queue, exchange, key, arguments)
            }
        }
        16 => Operation::BindExchange(pick(rng, &EXCHANGES), exchange, key),
        17 => Operation::UnbindExchange(pick(rng, &EXCHANGES), exchange, key),
        18 => Operation::DeleteQueue(queue, rng.below(2) == 0, rng.below(2) == 0),
        19 => Operation::DeleteExchange(exchange, rng.below(2) == 0),
        20..27 => Operation::Publish(exchange, key, Box::new(random_properties(rng))),
        27..31 => Operation::Get(queue, rng.below(3) == 0),
        31..34 => Operation::Settle(rng.below(4), pick(rng, &[0, 1, 2, 3, 4, 5])),
        34 => Operation::Purge(queue),
        35 | 36 => {
            let arguments = match rng.below(5) {
                0 => table! { "x-priority" => pick::<Value>(rng, &[5.into(), "high".into()]) },
                _ => Table::default(),
            };
            Operation::Consume(queue, pick(rng, &[0, 4, 2]), arguments)
        }
        37 if rng.below(4) > 0 => Operation::ConsumeReady(queue, rng.below(100)),
        37 => Operation::Cancel,
        38 => Operation::Qos(pick(rng, &[1, 10])),
        _ => pick(rng, &[Operation::Recover, Operation::Reopen]),
    }
}

/// The connection to one of the brokers, with its channel state.
struct Target {
    client: Client,
    options: ConnectOptions,
    unacked: Vec<u64>,
    consuming: bool,
}

impl Target {
    fn open(address: SocketAddr, api: &Api, vhost: &str) -> Self {
        api.delete(&format!("vhosts/{}", encode_segment(vhost)));
        api.put(&format!("vhosts/{}", encode_segment(vhost)), &json!({}));
        let full_access = json!({ "configure": ".*", "write": ".*", "read": ".*" });
        api.put(&format!("permissions/{}/guest", encode_segment(vhost)), &full_access);
        let options = ConnectOptions::new(address).vhost(vhost);
        let client = options.connect().expect("connect");
        let mut target = Self { client, options, unacked: Vec::new(), consuming: false };
        target.open_channel();
        target
    }

    fn open_channel(&mut self) {
        self.unacked.clear();
        self.consuming = false;
        self.client.open_channel(1).expect("open channel");
        self.client.confirm_select(1).expect("enable confirms");
    }

    /// Runs `operation` and formats the response. Reopens the channel or connection after an error.
    fn execute(&mut self, operation: &Operation) -> String {
        let result = self.try_execute(operation).and_then(|response| {
            self.client.round_trip(1)?;
            Ok(response)
        });
        match result {
            Ok(response) => response,
            Err(failure) => {
                if !matches!(failure, ClientError::Channel { .. }) {
                    self.client = self.options.connect().expect("reconnect");
                }
                self.open_channel();
                format!("{failure:?}")
            }
        }
    }

    fn try_execute(&mut self, operation: &Operation) -> ClientResult<String> {
        let client = &mut self.client;
        Ok(match operation {
            Operation::DeclareQueue(name, flags, arguments) => {
                format!("{:?}", client.declare_queue(1, name, *flags, arguments)?)
            }
            Operation::DeclareExchange(name, kind, flags, arguments) => {
                format!("{:?}", client.declare_exchange(1, name, kind, *flags, arguments)?)
            }
            Operation::Bind(queue, exchange, key, arguments) => {
                format!("{:?}", client.bind(1, queue, exchange, key, arguments)?)
            }
            Operation::Unbind(queue, exchange, key, arguments) => {
                format!("{:?}", client.unbind(1, queue, exchange, key, arguments)?)
            }
            Operation::BindExchange(to, from, key) => {
                format!("{:?}", client.bind_exchange(1, to, from, key, &table! {})?)
            }
            Operation::UnbindExchange(to, from, key) => {
                format!("{:?}", client.unbind_exchange(1, to, from, key, &table! {})?)
            }
            Operation::DeleteQueue(queue, unused, empty) => {
                format!("{:?}", client.delete_queue_if(1, queue, *unused, *empty)?)
            }
            Operation::DeleteExchange(name, unused) => {
                format!("{:?}", client.delete_exchange(1, name, *unused)?)
            }
            Operation::Publish(exchange, key, properties) => {
                client.publish_with(1, exchange, key, MANDATORY, properties, b"body")?;
                let response = client.await_event(1, |event| matches!(event.id, (60, 80 | 120)))?;
                let returned = client.take_event(1, |event| event.id == (60, 50));
                format!("{:?} {:?}", response.id, returned.map(|event| event.arguments))
            }
            Operation::Get(queue, no_ack) => match client.get(1, queue, *no_ack)? {
                None => "empty".into(),
                Some(mut message) => {
                    if !no_ack {
                        self.unacked.push(message.tag);
                    }
                    normalize_headers(&mut message.properties);
                    format!("{message:?}")
                }
            },
            Operation::Settle(index, method) => {
                let tag = if self.unacked.is_empty() {
                    return Ok("no unacked deliveries".into());
                } else {
                    self.unacked.remove(index % self.unacked.len())
                };
                match method {
                    0 | 1 => client.ack(1, tag, false)?,
                    2 => client.nack(1, tag, false, true)?,
                    3 => client.nack(1, tag, false, false)?,
                    4 => client.reject(1, tag, true)?,
                    _ => client.reject(1, tag, false)?,
                }
                client.round_trip(1)?;
                "settled".into()
            }
            Operation::Purge(queue) => format!("{:?}", client.purge(1, queue)?),
            Operation::Consume(queue, flags, arguments) => {
                let tag = if self.consuming { "other" } else { "tag" };
                let response = client.consume_with(1, queue, tag, *flags, arguments)?;
                // Delivery timing is nondeterministic, so close the channel to requeue any
                // deliveries.
                client.close_channel(1)?;
                self.open_channel();
                response
            }
            Operation::ConsumeReady(queue, pattern) => {
                // Consume all ready messages, and ack, nack or requeue each according to `pattern`.
                let ready = client.inspect_queue(1, queue)?.messages as usize;
                client.consume(1, queue, "taker")?;
                let mut messages = client.await_deliveries(1, ready)?;
                for (index, message) in messages.iter_mut().enumerate() {
                    match (pattern + index) % 5 {
                        0 | 1 => client.ack(1, message.tag, false)?,
                        2 => client.nack(1, message.tag, false, false)?,
                        _ => {}
                    }
                    normalize_headers(&mut message.properties);
                }
                client.close_channel(1)?;
                self.open_channel();
                format!("{messages:?}")
            }
            Operation::Cancel => format!("{:?}", client.cancel(1, "tag")?),
            Operation::Qos(count) => format!("{:?}", client.qos(1, *count, false)?),
            Operation::Recover => {
                self.unacked.clear();
                format!("{:?}", client.recover(1, true)?)
            }
            Operation::Reopen => {
                client.close_channel(1)?;
                self.open_channel();
                "reopened".into()
            }
        })
    }
}

/// Returns the part of a formatted error before the reply text: its kind and code.
fn error_prefix(response: &str) -> Option<&str> {
    response.split_once(", text").map(|(prefix, _)| prefix)
}

/// Sorts the headers and zeroes timestamps so that they can be compared.
fn normalize_headers(properties: &mut Properties) {
    if let Some(headers) = &mut properties.headers {
        headers.0.sort_by(|left, right| left.0.cmp(&right.0));
        headers.0.iter_mut().for_each(|(_, value)| hide_times(value));
    }
}

fn hide_times(value: &mut Value) {
    match value {
        Value::Time(seconds) => *seconds = 0,
        Value::Array(values) => values.iter_mut().for_each(hide_times),
        Value::Table(table) => {
            table.0.sort_by(|left, right| left.0.cmp(&right.0));
            table.0.iter_mut().for_each(|(_, value)| hide_times(value));
        }
        _ => {}
    }
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let address = |index: usize| -> SocketAddr {
        arguments.get(index).and_then(|text| text.parse().ok()).unwrap_or_else(|| {
            eprintln!("differential ADDRESS HTTP PEER_ADDRESS PEER_HTTP [SEEDS] [FIRST]");
            std::process::exit(64)
        })
    };
    let number = |index: usize, default: u64| {
        arguments.get(index).and_then(|text| text.parse().ok()).unwrap_or(default)
    };
    let (amqp, api) = (address(0), Api::new(address(1)));
    let (peer, peer_api) = (address(2), Api::new(address(3)));
    let (seeds, first_seed) = (number(4, 50), number(5, 1));
    let trace = std::env::var_os("DIFFER_TRACE").is_some();
    let mut differences = 0;
    let mut reported_texts = BTreeSet::new();
    for seed in first_seed..first_seed + seeds {
        let vhost = "differ";
        let mut rng = Rng::new(seed);
        let mut targets = [Target::open(amqp, &api, vhost), Target::open(peer, &peer_api, vhost)];
        for step in 0..120 {
            let operation = random_operation(&mut rng);
            let [left, right] = targets.each_mut().map(|target| target.execute(&operation));
            if trace {
                eprintln!("{step}: {operation:?}\n  {left}");
            }
            if left != right {
                let text_only =
                    error_prefix(&left).is_some() && error_prefix(&left) == error_prefix(&right);
                if text_only && !reported_texts.insert((left.clone(), right.clone())) {
                    continue;
                }
                differences += 1;
                eprintln!(
                    "seed {seed}, step {step}: {operation:?}\n  broker: {left}\n  peer:   {right}"
                );
                if !text_only {
                    break;
                }
            }
        }
    }
    eprintln!("{differences} differences in {seeds} seeds");
    if differences == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
