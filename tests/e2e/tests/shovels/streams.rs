//! Shovels and moves that read from or write to a stream.

use e2e::client::Client;
use e2e::client::topology::DURABLE;
use e2e::cluster::channel;
use e2e::content::Properties;
use e2e::http::Api;
use e2e::node::{Node, NodeBuilder};
use e2e::table;
use e2e::wait::until_equal;
use serde_json::{Value, json};

use super::{
    LOCAL, PARAMETER, assert_success, await_status, declare, fill_source, is_idle, is_running,
    is_terminated, publish, put_shovel, ready, reason, remote_uri, take_exactly,
};

/// Starts a node with the queue `destination`, and the stream `source` with `count` messages.
pub(super) fn start_with_stream(count: usize) -> (Node, Api, Client) {
    let node = NodeBuilder::new().start();
    let (api, mut client) = (Api::new(node.http), channel(node.amqp).unwrap());
    client.declare_queue(1, "source", DURABLE, &table! { "x-queue-type" => "stream" }).unwrap();
    declare(&mut client, "destination");
    fill_source(node.amqp, 0..count);
    (node, api, client)
}

fn starting_at(uri: &str, start: &Value) -> Value {
    json!({ "src-uri": uri, "src-consumer-args": { "x-stream-offset": start } })
}

fn await_offset(api: &Api, offset: u64) {
    await_status(api, |status| is_idle(status) && status["src_offset"] == offset);
}

#[test]
fn local_stream_resumes_after_a_node_restart() {
    let (mut node, api, _client) = start_with_stream(20);
    put_shovel(&api, &starting_at(LOCAL, &json!(5)));
    await_offset(&api, 20);
    node.restart();
    fill_source(node.amqp, 20..30);
    await_offset(&api, 30);
    take_exactly(&mut channel(node.amqp).unwrap(), "destination", 5..30);
}

#[test]
fn remote_stream_resumes_after_a_reconnect() {
    let (mut remote, ..) = start_with_stream(20);
    let node = NodeBuilder::new().start();
    let api = Api::new(node.http);
    put_shovel(&api, &starting_at(&remote_uri(remote.amqp), &json!("first")));
    await_offset(&api, 20);
    remote.restart();
    fill_source(remote.amqp, 20..30);
    await_offset(&api, 30);
    take_exactly(&mut channel(node.amqp).unwrap(), "destination", 0..30);
}

#[test]
fn only_a_changed_or_deleted_definition_forgets_the_offset() {
    let (node, api, mut client) = start_with_stream(5);
    let mut overrides = starting_at(LOCAL, &json!("first"));
    put_shovel(&api, &overrides);
    take_exactly(&mut client, "destination", 0..5);

    put_shovel(&api, &overrides);
    assert_success(&api.delete("shovels/vhost/%2F/s/restart"));
    await_status(&api, |status| is_running(status) && status["forwarded"] == 0);
    fill_source(node.amqp, 5..6);
    await_offset(&api, 6);
    take_exactly(&mut client, "destination", 5..6);

    overrides["ack-mode"] = json!("no-ack");
    put_shovel(&api, &overrides);
    take_exactly(&mut client, "destination", 0..6);

    assert_success(&api.delete(PARAMETER));
    put_shovel(&api, &overrides);
    take_exactly(&mut client, "destination", 0..6);
}

#[test]
fn stream_shovel_needs_a_start_and_stops_after_a_count() {
    let (_node, api, mut client) = start_with_stream(10);
    put_shovel(&api, &json!({}));
    assert!(reason(&await_status(&api, is_terminated)).contains("set x-stream-offset"));

    let mut overrides = starting_at(LOCAL, &json!(2));
    overrides["src-delete-after"] = json!(3);
    put_shovel(&api, &overrides);
    until_equal("the shovel deletes itself", &json!([]), || api.get_json("shovels"));
    take_exactly(&mut client, "destination", 2..5);
}

#[test]
fn messages_can_be_moved_into_a_stream_but_not_out_of_it() {
    let (node, api, mut client) = start_with_stream(1);
    let requests = [
        json!({ "source": "source", "destination": "destination" }),
        json!({ "source": "source", "replay": true }),
    ];
    for request in requests {
        let response = api.post("moves/%2F", &request);
        assert_eq!(response.status, 400, "{}", response.text());
        assert!(response.reason().contains("out of stream"), "{}", response.text());
    }
    publish(node.amqp, ("", "destination"), &Properties::persistent(), 1..4);
    let request = json!({ "source": "destination", "destination": "source" });
    assert_success(&api.post("moves/%2F", &request));
    until_equal("the messages have moved", &(4, 0), || {
        (ready(&mut client, "source"), ready(&mut client, "destination"))
    });
}
