//! Declaring a queue and publishing to it.

use ctl::exit::Exit;
use serde_json::{Value, json};

use crate::run_ctl;

/// The body of the only request, which must begin with `target`.
fn body(requests: &[String], target: &str) -> Value {
    assert_eq!(requests.len(), 1);
    serde_json::from_str(requests[0].strip_prefix(target).expect(target)).expect("JSON")
}

#[test]
fn declared_queue_is_durable() {
    let args = ["declare_queue", "a/b", "--type", "quorum", "--arguments", r#"{"x-expires":9}"#];
    let (exit, _, _, requests) = run_ctl(&args, &[(201, "")]);
    assert_eq!(exit, Exit::Success);
    assert_eq!(
        body(&requests, "PUT /api/queues/%2F/a%2Fb "),
        json!({"durable": true, "queue_type": "quorum", "arguments": {"x-expires": 9}})
    );
}

#[test]
fn published_message_is_persistent() {
    let args = ["publish", "-p", "shop", "orders", "one", "--properties", r#"{"priority":1}"#];
    let (exit, out, _, requests) = run_ctl(&args, &[(200, r#"{"routed":true}"#)]);
    assert_eq!((exit, out.as_str()), (Exit::Success, "Message published\n"));
    assert_eq!(
        body(&requests, "POST /api/exchanges/shop/amq.default/publish "),
        json!({
            "routing_key": "orders", "properties": {"delivery_mode": 2, "priority": 1},
            "payload": "one", "payload_encoding": "string",
        })
    );
}

#[test]
fn unroutable_message_is_an_error() {
    let args = ["publish", "--exchange", "events", "paid", "one"];
    let (exit, out, err, _) = run_ctl(&args, &[(200, r#"{"routed":false}"#)]);
    assert_eq!((exit, out.as_str()), (Exit::Data, ""));
    assert!(err.contains("'events' in vhost '/' has no queue for routing key 'paid'"), "{err}");
}
