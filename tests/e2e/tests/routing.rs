//! Exchanges, bindings and message routing.

use e2e::broker::Broker;
use e2e::client::basic::MANDATORY;
use e2e::client::topology::{AUTO_DELETE, DURABLE, EXCLUSIVE, INTERNAL};
use e2e::client::{Client, assert_channel_error};
use e2e::cluster::ClusterBuilder;
use e2e::codec::{Table, Value};
use e2e::content::Properties;
use e2e::table;
use e2e::wait::{scaled_count, until_equal};
use serde_json::json;

/// Publishes a mandatory message. Returns `true` if it was routed, or `false` if it was returned.
fn try_route(client: &mut Client, exchange: &str, key: &str, properties: &Properties) -> bool {
    client.publish_with(1, exchange, key, MANDATORY, properties, b"m").unwrap();
    client.round_trip(1).unwrap();
    client.take_event(1, |event| event.id == (60, 50)).is_none()
}

fn purge_count(client: &mut Client, queue: &str) -> u32 {
    client.purge(1, queue).unwrap()
}

#[test]
fn empty_topic_binding_matches_only_on_its_exchange() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_exchange(1, "x", "topic", DURABLE, &table! {}).unwrap();
    client.declare_exchange(1, "y", "topic", DURABLE, &table! {}).unwrap();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    client.bind(1, "q", "x", "", &table! {}).unwrap();
    assert!(!try_route(&mut client, "y", "", &Properties::default()));
    assert!(try_route(&mut client, "x", "", &Properties::default()));
    assert_eq!(purge_count(&mut client, "q"), 1);
    client.unbind(1, "q", "x", "", &table! {}).unwrap();
    for (key, matches) in [("a.*", false), ("*", false), ("#", true), ("", true), ("#.#", true)] {
        client.bind(1, "q", "x", key, &table! {}).unwrap();
        assert_eq!(try_route(&mut client, "x", "", &Properties::default()), matches, "{key:?}");
        client.unbind(1, "q", "x", key, &table! {}).unwrap();
    }
}

#[test]
fn topic_hash_matches_zero_words() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_exchange(1, "x", "topic", DURABLE, &table! {}).unwrap();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    let cases = [
        ("a.#.b", "a.b", true),
        ("a.#.b", "a.x.y.b", true),
        ("a.#.b", "a.b.c", false),
        ("#", "", true),
        ("#", "a.b.c", true),
        ("a.#", "a", true),
        ("a.#", "ab", false),
        ("#.a", "a", true),
        ("*.a", "a", false),
        ("*.*", "a.b", true),
        ("a.*", "a.", true),
        ("*", "", false),
        ("a..b", "a..b", true),
        ("a.*.b", "a..b", true),
    ];
    for (pattern, key, matches) in cases {
        client.bind(1, "q", "x", pattern, &table! {}).unwrap();
        let was_routed = try_route(&mut client, "x", key, &Properties::default());
        assert_eq!(was_routed, matches, "{pattern:?} and {key:?}");
        client.unbind(1, "q", "x", pattern, &table! {}).unwrap();
    }
}

#[test]
fn headers_exchange_follows_x_match() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_exchange(1, "x", "headers", DURABLE, &table! {}).unwrap();
    for queue in ["q1", "q2"] {
        client.declare_queue(1, queue, DURABLE, &table! {}).unwrap();
    }
    client.bind(1, "q1", "x", "", &table! { "x-match" => "all", "a" => 1, "b" => "z" }).unwrap();
    client.bind(1, "q2", "x", "", &table! { "x-match" => "all", "a" => 2, "b" => "z" }).unwrap();
    let send = |client: &mut Client, headers: Table| {
        try_route(client, "x", "", &Properties::with_headers(headers))
    };
    assert!(send(&mut client, table! { "a" => 1, "b" => "z", "c" => true }));
    assert_eq!((purge_count(&mut client, "q1"), purge_count(&mut client, "q2")), (1, 0));
    assert!(send(&mut client, table! { "a" => 2_i64, "b" => "z" }));
    assert_eq!((purge_count(&mut client, "q1"), purge_count(&mut client, "q2")), (0, 1));
    assert!(!send(&mut client, table! { "a" => 1 }));
    assert!(!try_route(&mut client, "x", "", &Properties::default()));

    let cases: Vec<(Table, Table, bool)> = vec![
        // `x-match` defaults to `all`.
        (table! { "a" => 1, "b" => 2 }, table! { "a" => 1 }, false),
        (table! { "a" => 1, "b" => 2 }, table! { "a" => 1, "b" => 2 }, true),
        (table! { "x-match" => "any", "a" => 1, "b" => 2 }, table! { "a" => 1 }, true),
        (table! { "x-match" => "any", "a" => 1, "b" => 2 }, table! { "a" => 3 }, false),
        // Void: the key must exist, whatever its value.
        (table! { "a" => Value::Void }, table! { "a" => "anything" }, true),
        (table! { "a" => Value::Void }, table! { "b" => 1 }, false),
        // Keys that start with `x-` are matched only by `all-with-x` and `any-with-x`.
        (table! { "x-match" => "all", "x-a" => 1, "b" => 2 }, table! { "b" => 2 }, true),
        (table! { "x-match" => "all-with-x", "x-a" => 1, "b" => 2 }, table! { "b" => 2 }, false),
        (table! { "x-match" => "any", "x-a" => 1 }, table! { "x-a" => 1 }, false),
        (table! { "x-match" => "any-with-x", "x-a" => 1 }, table! { "x-a" => 1 }, true),
        // Bindings without criteria.
        (table! { "x-match" => "all" }, table! { "a" => 1 }, true),
        (table! { "x-match" => "any" }, table! { "a" => 1 }, false),
        // Value types must match.
        (table! { "a" => 1 }, table! { "a" => "1" }, false),
        (table! { "a" => true }, table! { "a" => true }, true),
    ];
    client.unbind(1, "q1", "x", "", &table! { "x-match" => "all", "a" => 1, "b" => "z" }).unwrap();
    client.unbind(1, "q2", "x", "", &table! { "x-match" => "all", "a" => 2, "b" => "z" }).unwrap();
    for (criteria, headers, matches) in cases {
        client.bind(1, "q1", "x", "", &criteria).unwrap();
        let was_routed = send(&mut client, headers.clone());
        assert_eq!(was_routed, matches, "{criteria:?} and {headers:?}");
        client.unbind(1, "q1", "x", "", &criteria).unwrap();
    }
    assert_channel_error(
        client.bind(1, "q1", "x", "", &table! { "x-match" => "some" }),
        406,
        "PRECONDITION_FAILED - Invalid x-match field value <<\"some\">>; expected all, any, \
         all-with-x, or any-with-x",
    );
}

#[test]
fn deleting_an_exchange_deletes_bindings_to_it() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_exchange(1, "x", "fanout", DURABLE, &table! {}).unwrap();
    client.declare_exchange(1, "y", "fanout", DURABLE, &table! {}).unwrap();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    client.bind_exchange(1, "y", "x", "", &table! {}).unwrap();
    client.bind(1, "q", "y", "", &table! {}).unwrap();
    assert!(try_route(&mut client, "x", "", &Properties::default()));
    client.delete_exchange(1, "y", false).unwrap();
    let path = format!("{}/bindings/source", broker.exchange_path("x"));
    assert_eq!(broker.api.get_json(&path), json!([]));
    assert!(!try_route(&mut client, "x", "", &Properties::default()));
    client.declare_exchange(1, "y", "fanout", DURABLE, &table! {}).unwrap();
    client.bind(1, "q", "y", "", &table! {}).unwrap();
    assert!(
        !try_route(&mut client, "x", "", &Properties::default()),
        "the binding must not be restored"
    );
}

#[test]
fn binding_cycles_and_multiple_paths_deliver_once() {
    let broker = Broker::start();
    let mut client = broker.channel();
    for exchange in ["a", "b", "c"] {
        client.declare_exchange(1, exchange, "fanout", DURABLE, &table! {}).unwrap();
    }
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    for (destination, source) in [("b", "a"), ("c", "b"), ("a", "c"), ("c", "a")] {
        client.bind_exchange(1, destination, source, "", &table! {}).unwrap();
    }
    client.bind(1, "q", "c", "", &table! {}).unwrap();
    client.bind(1, "q", "b", "", &table! {}).unwrap();
    client.bind(1, "q", "b", "k", &table! {}).unwrap();
    assert!(try_route(&mut client, "a", "k", &Properties::default()));
    assert_eq!(purge_count(&mut client, "q"), 1);
}

/// The consistent-hash exchange is built into Leveret, but needs a plugin in RabbitMQ.
fn has_consistent_hash(broker: &Broker) -> bool {
    broker.is_leveret()
}

#[test]
fn consistent_hash_follows_binding_weights() {
    let broker = Broker::start();
    if !has_consistent_hash(&broker) {
        return;
    }
    let total = scaled_count(300, 1000);
    let mut client = broker.channel();
    client.declare_exchange(1, "x", "x-consistent-hash", DURABLE, &table! {}).unwrap();
    for queue in ["q1", "q2"] {
        client.declare_queue(1, queue, DURABLE, &table! {}).unwrap();
    }
    client.bind(1, "q1", "x", "1", &table! {}).unwrap();
    client.bind(1, "q1", "x", "3", &table! {}).unwrap();
    client.bind(1, "q2", "x", "1", &table! {}).unwrap();
    let spread = |client: &mut Client| {
        for n in 0..total {
            assert!(try_route(client, "x", &format!("key-{n}"), &Properties::default()));
        }
        (purge_count(client, "q1") as usize, purge_count(client, "q2") as usize)
    };
    let (first, second) = spread(&mut client);
    assert_eq!(first + second, total, "exactly one queue each");
    assert!(first > second && second > 0, "{first} and {second} for weights 4 and 1");
    assert_eq!(spread(&mut client), (first, second), "routing must be deterministic");
    client.unbind(1, "q1", "x", "3", &table! {}).unwrap();
    client.unbind(1, "q1", "x", "1", &table! {}).unwrap();
    assert_eq!(spread(&mut client), (0, total));
    client.unbind(1, "q2", "x", "1", &table! {}).unwrap();
    assert!(!try_route(&mut client, "x", "key", &Properties::default()));
}

#[test]
fn consistent_hash_weight_must_be_a_positive_number() {
    let broker = Broker::start();
    if !has_consistent_hash(&broker) {
        return;
    }
    let mut client = broker.channel();
    client.declare_exchange(1, "x", "x-consistent-hash", DURABLE, &table! {}).unwrap();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    for key in ["abc", "0", "-1", ""] {
        let failure = client.bind(1, "q", "x", key, &table! {}).unwrap_err();
        assert_eq!(failure.reply().unwrap().0, 406, "{key:?}");
        client.open_channel(1).unwrap();
    }
    let path = format!("bindings/{}/e/x/q/q", broker.vhost_segment());
    let response = broker.api.post(&path, &json!({ "routing_key": "abc", "arguments": {} }));
    assert_eq!(response.status, 400, "{}", response.text());
    assert_eq!(broker.api.get_json(&path), json!([]));
}

#[test]
fn consistent_hash_routes_missing_header_to_one_queue() {
    let broker = Broker::start();
    if !has_consistent_hash(&broker) {
        return;
    }
    let mut client = broker.channel();
    let arguments = table! { "hash-header" => "id" };
    client.declare_exchange(1, "x", "x-consistent-hash", DURABLE, &arguments).unwrap();
    for queue in ["q1", "q2", "q3"] {
        client.declare_queue(1, queue, DURABLE, &table! {}).unwrap();
        client.bind(1, queue, "x", "1", &table! {}).unwrap();
    }
    let mut distributions = Vec::new();
    for _ in 0..5 {
        assert!(try_route(&mut client, "x", "any", &Properties::default()));
        distributions.push(["q1", "q2", "q3"].map(|queue| purge_count(&mut client, queue)));
    }
    distributions.dedup();
    assert_eq!(distributions.len(), 1, "always the same queue");
    assert_eq!(distributions[0].iter().sum::<u32>(), 1);
}

#[test]
fn bindings_are_idempotent_and_exact() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_exchange(1, "x", "direct", DURABLE, &table! {}).unwrap();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    let path = format!("bindings/{}/e/x/q/q", broker.vhost_segment());
    let bindings = || broker.api.get_json(&path).as_array().map_or(0, Vec::len);
    client.bind(1, "q", "x", "k", &table! {}).unwrap();
    client.bind(1, "q", "x", "k", &table! {}).unwrap();
    assert_eq!(bindings(), 1);
    client.bind(1, "q", "x", "k", &table! { "a" => 1 }).unwrap();
    assert_eq!(bindings(), 2, "different arguments create a separate binding");
    assert!(try_route(&mut client, "x", "k", &Properties::default()));
    assert_eq!(purge_count(&mut client, "q"), 1);
    client.unbind(1, "q", "x", "k", &table! {}).unwrap();
    assert_eq!(bindings(), 1);
    assert!(try_route(&mut client, "x", "k", &Properties::default()));
    // Removing a missing binding succeeds.
    client.unbind(1, "q", "x", "other", &table! {}).unwrap();
    // The HTTP API identifies a binding by its properties key.
    let response = broker.api.post(&path, &json!({ "routing_key": "a~b", "arguments": {} }));
    assert_eq!(response.status, 201);
    assert_eq!(bindings(), 2);
    let location = response.header("location").expect("a location").to_owned();
    let key = location.rsplit('/').next().unwrap_or_default();
    // The properties key is `a%7Eb`, which is percent-encoded again as a path segment.
    assert_eq!(key, "a%257Eb");
    assert_eq!(broker.api.get(&format!("{path}/{key}")).status, 200, "{location}");
    assert_eq!(broker.api.delete(&format!("{path}/{key}")).status, 204);
    assert_eq!(bindings(), 1);
    assert_eq!(broker.api.delete(&format!("{path}/{key}")).status, 404);
    // A redeclared exchange has no bindings.
    client.delete_exchange(1, "x", false).unwrap();
    client.declare_exchange(1, "x", "direct", DURABLE, &table! {}).unwrap();
    assert!(!try_route(&mut client, "x", "k", &Properties::default()));
    client.bind(1, "q", "x", "k", &table! {}).unwrap();
    assert!(try_route(&mut client, "x", "k", &Properties::default()));
}

#[test]
fn unroutable_messages_are_dropped_or_returned() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_exchange(1, "x", "direct", DURABLE, &table! {}).unwrap();
    client.confirm_select(1).unwrap();
    client.publish(1, "x", "nobody", &Properties::default(), "m").unwrap();
    assert_eq!(client.collect_confirms(1, 1).unwrap().acked(), [1]);
    let properties = Properties { message_id: Some("id".into()), ..Properties::default() };
    client.publish_with(1, "x", "nobody", MANDATORY, &properties, b"body").unwrap();
    client.await_event(1, |event| event.id == (60, 80)).unwrap();
    // `basic.return` precedes the confirm.
    let returned = client.take_event(1, |event| event.id == (60, 50)).expect("returned first");
    assert_eq!(returned.content, Some((properties, b"body".to_vec())));
    let mut reader = e2e::codec::Reader(&returned.arguments);
    assert_eq!(reader.u16(), Ok(312));
    assert_eq!(reader.short_str().as_deref(), Ok("NO_ROUTE"));
    assert_eq!(reader.short_str().as_deref(), Ok("x"));
    assert_eq!(reader.short_str().as_deref(), Ok("nobody"));
    if broker.is_leveret() {
        let totals = || {
            let stats = broker.api.get_json("overview");
            let field = |name: &str| stats["message_stats"][name].as_u64().unwrap_or_default();
            (field("drop_unroutable"), field("return_unroutable"))
        };
        until_equal("both messages are counted", &(1, 1), totals);
    }
}

#[test]
fn alternate_exchange_receives_unroutable_messages() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_exchange(1, "other", "fanout", DURABLE, &table! {}).unwrap();
    let arguments = table! { "alternate-exchange" => "other" };
    client.declare_exchange(1, "x", "direct", DURABLE, &arguments).unwrap();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    client.declare_queue(1, "rest", DURABLE, &table! {}).unwrap();
    client.bind(1, "q", "x", "k", &table! {}).unwrap();
    client.bind(1, "rest", "other", "", &table! {}).unwrap();
    assert!(try_route(&mut client, "x", "k", &Properties::default()));
    assert_eq!((purge_count(&mut client, "q"), purge_count(&mut client, "rest")), (1, 0));
    assert!(try_route(&mut client, "x", "unknown", &Properties::default()));
    assert_eq!((purge_count(&mut client, "q"), purge_count(&mut client, "rest")), (0, 1));
    // An alternate exchange set by policy.
    client.declare_exchange(1, "by-policy", "direct", DURABLE, &table! {}).unwrap();
    broker.set_policy("ae", "^by-policy$", &json!({ "alternate-exchange": "other" }));
    e2e::wait::until("the policy applies", || {
        try_route(&mut client, "by-policy", "unknown", &Properties::default())
    });
}

#[test]
fn cc_and_bcc_add_routing_keys() {
    let broker = Broker::start();
    let mut client = broker.channel();
    for queue in ["to", "cc", "bcc"] {
        client.declare_queue(1, queue, DURABLE, &table! {}).unwrap();
    }
    let headers = table! { "CC" => vec!["cc", "to"], "BCC" => vec!["bcc"] };
    client.publish(1, "", "to", &Properties::with_headers(headers), "m").unwrap();
    client.round_trip(1).unwrap();
    for queue in ["to", "cc", "bcc"] {
        let messages = client.drain_queue(1, queue).unwrap();
        assert_eq!(messages.len(), 1, "{queue}");
        assert_eq!(messages[0].routing_key, "to");
        assert_eq!(messages[0].properties.headers, Some(table! { "CC" => vec!["cc", "to"] }));
    }
    let headers = table! { "CC" => "no array" };
    client.publish(1, "", "to", &Properties::with_headers(headers), "m").unwrap();
    let failure = client.round_trip(1).unwrap_err();
    let (code, text) = failure.reply().unwrap();
    assert_eq!(code, 406);
    assert!(text.starts_with("PRECONDITION_FAILED - invalid"), "{text}");
}

#[test]
fn invalid_exchange_operations_are_refused() {
    let broker = Broker::start();
    let vhost = broker.vhost.clone();
    let mut client = broker.channel();
    let mut assert_refused =
        |call: &dyn Fn(&mut Client) -> e2e::client::ClientResult<()>, code: u16, text: &str| {
            assert_channel_error(call(&mut client), code, text);
            client.open_channel(1).unwrap();
        };
    let no_args = table! {};
    assert_refused(
        &|client| client.declare_exchange(1, "amq.own", "direct", 0, &no_args),
        403,
        "ACCESS_REFUSED - exchange name 'amq.own' contains reserved prefix 'amq.*'",
    );
    assert_refused(
        &|client| client.declare_exchange(1, "", "direct", 0, &no_args),
        403,
        "ACCESS_REFUSED - operation not permitted on the default exchange",
    );
    assert_refused(
        &|client| client.delete_exchange(1, "amq.direct", false),
        403,
        &format!(
            "ACCESS_REFUSED - deletion of system exchange 'amq.direct' in vhost '{vhost}' not \
             allowed"
        ),
    );
    assert_refused(
        &|client| client.bind(1, "q", "", "k", &no_args),
        403,
        "ACCESS_REFUSED - operation not permitted on the default exchange",
    );
    assert_refused(
        &|client| client.declare_exchange(1, "x", "unheard-of", 0, &no_args),
        406,
        "PRECONDITION_FAILED - unknown exchange type 'unheard-of'",
    );
    assert_refused(
        &|client| {
            client.declare_exchange(1, "x", "direct", e2e::client::topology::PASSIVE, &no_args)
        },
        404,
        &format!("NOT_FOUND - no exchange 'x' in vhost '{vhost}'"),
    );
    assert_refused(
        &|client| {
            client.declare_exchange(1, "x", "direct", DURABLE, &no_args)?;
            client.declare_exchange(1, "x", "fanout", DURABLE, &no_args)
        },
        406,
        &format!(
            "PRECONDITION_FAILED - inequivalent arg 'type' for exchange 'x' in vhost '{vhost}': \
             received 'fanout' but current is 'direct'"
        ),
    );
    assert_refused(
        &|client| client.declare_exchange(1, "x", "direct", 0, &no_args),
        406,
        &format!(
            "PRECONDITION_FAILED - inequivalent arg 'durable' for exchange 'x' in vhost \
             '{vhost}': received 'false' but current is 'true'"
        ),
    );
    assert_refused(
        &|client| {
            client.declare_queue(1, "q", DURABLE, &no_args)?;
            client.bind(1, "q", "x", "k", &no_args)?;
            client.delete_exchange(1, "x", true)
        },
        406,
        &format!("PRECONDITION_FAILED - exchange 'x' in vhost '{vhost}' in use"),
    );
    assert_refused(
        &|client| {
            client.declare_exchange(1, "in", "direct", DURABLE | INTERNAL, &no_args)?;
            client.publish(1, "in", "k", &Properties::default(), "m")?;
            client.round_trip(1)
        },
        403,
        &format!("ACCESS_REFUSED - cannot publish to internal exchange 'in' in vhost '{vhost}'"),
    );
    assert_refused(
        &|client| {
            client.publish(1, "missing", "k", &Properties::default(), "m")?;
            client.round_trip(1)
        },
        404,
        &format!("NOT_FOUND - no exchange 'missing' in vhost '{vhost}'"),
    );
    assert_refused(
        &|client| client.bind(1, "missing", "x", "k", &no_args),
        404,
        &format!("NOT_FOUND - no queue 'missing' in vhost '{vhost}'"),
    );
    assert_refused(
        &|client| client.bind(1, "q", "missing", "k", &no_args),
        404,
        &format!("NOT_FOUND - no exchange 'missing' in vhost '{vhost}'"),
    );
}

#[test]
fn auto_delete_exchange_is_deleted_with_its_last_binding() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_exchange(1, "x", "fanout", DURABLE | AUTO_DELETE, &table! {}).unwrap();
    client.declare_queue(1, "q", EXCLUSIVE, &table! {}).unwrap();
    client.bind(1, "q", "x", "a", &table! {}).unwrap();
    client.bind(1, "q", "x", "b", &table! {}).unwrap();
    client.unbind(1, "q", "x", "a", &table! {}).unwrap();
    let passive = e2e::client::topology::PASSIVE;
    client.declare_exchange(1, "x", "fanout", passive, &table! {}).unwrap();
    client.delete_queue(1, "q").unwrap();
    let text = format!("NOT_FOUND - no exchange 'x' in vhost '{}'", broker.vhost);
    assert_channel_error(
        client.declare_exchange(1, "x", "fanout", passive, &table! {}),
        404,
        &text,
    );
}

#[test]
fn reply_to_queue_cannot_be_bound() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.consume_with(1, "amq.rabbitmq.reply-to", "", 2, &table! {}).unwrap();
    let failure = client.bind(1, "amq.rabbitmq.reply-to", "amq.direct", "k", &table! {});
    let failure = failure.unwrap_err();
    let (code, text) = failure.reply().unwrap();
    // RabbitMQ 4.3.6 replies with 404.
    assert!([403, 404].contains(&code), "{text}");
}

#[test]
fn topic_exchange_scales_to_many_bindings() {
    let Some(broker) = Broker::start_local(e2e::node::NodeBuilder::new()) else { return };
    let total = scaled_count(5000, 100_000);
    let mut client = broker.channel();
    client.declare_exchange(1, "x", "topic", DURABLE, &table! {}).unwrap();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    let key = |n: usize| format!("a.{}.{}.*", n % 100, n / 100);
    // Unlike the time that passes, CPU time does not depend on the other tests.
    let cpu_time = || broker.node.as_ref().unwrap().cpu_time();
    let run_pipelined = |client: &mut Client, method: u16| {
        let before = cpu_time();
        let reply_id = (50, method + 1);
        for n in 0..total {
            let mut bind = e2e::codec::Writer::method(50, method)
                .u16(0)
                .short_str("q")
                .short_str("x")
                .short_str(key(n));
            if method == 20 {
                bind = bind.u8(0);
            }
            client.send(1, &bind.table(&table! {})).unwrap();
            if n >= 500 {
                client.await_event(1, |event| event.id == reply_id).unwrap();
            }
        }
        for _ in 0..total.min(500) {
            client.await_event(1, |event| event.id == reply_id).unwrap();
        }
        cpu_time().saturating_sub(before)
    };
    let bind_time = run_pipelined(&mut client, 20);
    assert!(try_route(&mut client, "x", "a.7.1.z", &Properties::default()));
    let unbind_time = run_pipelined(&mut client, 50);
    assert!(!try_route(&mut client, "x", "a.7.1.z", &Properties::default()));
    assert!(
        bind_time.max(unbind_time) < std::time::Duration::from_mins(1),
        "{total} topic bindings were created in {bind_time:?}, and deleted in {unbind_time:?}"
    );
}

#[test]
fn local_random_exchange_prefers_local_queues_and_interceptors_name_the_node() {
    let cluster = ClusterBuilder::new()
        .set("interceptors.timestamp", "overwrite")
        .set("interceptors.routing_node", "if_missing")
        .start();
    let mut clients = [0, 1, 2].map(|node| cluster.channel(node));
    for (client, queue) in clients.iter_mut().zip(["q0", "q1"]) {
        client.declare_exchange(1, "x", "x-local-random", DURABLE, &table! {}).unwrap();
        client.declare_queue(1, queue, DURABLE, &table! {}).unwrap();
        client.bind(1, queue, "x", "", &table! {}).unwrap();
    }
    for _ in 0..20 {
        assert!(try_route(&mut clients[1], "x", "", &Properties::default()));
    }
    cluster.await_depth(1, "q1", 20);
    assert!(try_route(&mut clients[2], "x", "", &Properties::default()), "no queue is local");
    let properties = clients[0].await_get(1, "q1").properties;
    assert!(properties.timestamp.is_some());
    assert!(format!("{:?}", properties.headers).contains("timestamp_in_ms"));
    let listed = cluster.api(0).get_json("queues/%2F/q1/messages")["items"][0].take();
    assert_eq!(listed["properties"]["headers"]["x-routed-by"], "leveret@n1");
    assert!(listed["arrived_at"].is_u64(), "{listed}");

    // HTTP clients are intercepted too, but shovels are not.
    let api = cluster.api(2);
    clients[2].declare_queue(1, "source", DURABLE, &table! {}).unwrap();
    let message = json!({"routing_key": "source", "properties": {}, "payload": "", "payload_encoding": "string"});
    assert_eq!(api.post("exchanges/%2F/amq.default/publish", &message).status, 200);
    let headers = |queue: &str| {
        api.get(&format!("queues/%2F/{queue}/messages")).json()["items"][0]["properties"]["headers"]
            .clone()
    };
    let original = headers("source");
    assert_eq!(original["x-routed-by"], "leveret@n2");
    let shovel = json!({"src-uri": "amqp://", "src-queue": "source", "dest-uri": "amqp://", "dest-queue": "copy"});
    assert_eq!(api.put("parameters/shovel/%2F/s", &json!({"value": shovel})).status, 201);
    until_equal("the shovel has forwarded the message", &original, || headers("copy"));
}
