//! Shovels and moves that read from or write to a stream.

use e2e::client::Client;
use e2e::client::topology::DURABLE;
use e2e::cluster::channel;
use e2e::content::Properties;
use e2e::ctl::leveretctl;
use e2e::http::Api;
use e2e::node::{Node, NodeBuilder};
use e2e::table;
use e2e::wait::until_equal;
use serde_json::{Value, json};

use super::{
    LOCAL, PARAMETER, assert_success, await_status, clear, declare, fill_source, is_idle,
    is_running, is_terminated, publish, put_shovel, ready, reason, remote_uri, reset, take_exactly,
};

pub(super) fn declare_stream(client: &mut Client) {
    client.declare_queue(1, "source", DURABLE, &table! { "x-queue-type" => "stream" }).unwrap();
}

/// Starts a node with the queue `destination`, and the stream `source` with `count` messages.
pub(super) fn start_with_stream(count: usize) -> (Node, Api, Client) {
    let node = NodeBuilder::new().start();
    let (api, client) = reset_with_stream(&node, count);
    (node, api, client)
}

/// Like [`start_with_stream`], on a node that several cases share.
fn reset_with_stream(node: &Node, count: usize) -> (Api, Client) {
    let (api, mut client) = clear(node);
    declare_stream(&mut client);
    declare(&mut client, "destination");
    fill_source(node.amqp, 0..count);
    (api, client)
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
fn shovels_read_a_local_stream() {
    let node = NodeBuilder::new().start();
    e2e::scenarios!(
        only_another_source_or_a_deletion_forgets_the_offset(&node),
        stream_shovel_needs_a_start_and_stops_after_a_count(&node),
        messages_can_be_moved_into_a_stream_but_not_out_of_it(&node),
        stream_that_is_declared_again_is_copied_from_its_start(&node, false),
        messages_that_retention_removes_first_are_reported(&node, false),
    );
}

#[test]
fn shovels_read_a_remote_stream() {
    let node = NodeBuilder::new().start();
    e2e::scenarios!(
        remote_stream_without_a_defined_offset_resumes(&node),
        offsets_from_an_earlier_hop_do_not_make_a_queue_a_stream(&node),
        stream_that_is_declared_again_is_copied_from_its_start(&node, true),
        messages_that_retention_removes_first_are_reported(&node, true),
    );
}

fn only_another_source_or_a_deletion_forgets_the_offset(node: &Node) {
    let (api, mut client) = reset_with_stream(node, 5);
    let mut overrides = starting_at(LOCAL, &json!("first"));
    put_shovel(&api, &overrides);
    take_exactly(&mut client, "destination", 0..5);

    await_status(&api, |status| status["forwarded"] == 5);
    overrides["src-prefetch-count"] = json!(7);
    put_shovel(&api, &overrides);
    await_status(&api, |status| is_running(status) && status["forwarded"] == 0);
    fill_source(node.amqp, 5..6);
    await_offset(&api, 6);
    take_exactly(&mut client, "destination", 5..6);

    overrides["src-consumer-args"]["x-stream-offset"] = json!(0);
    put_shovel(&api, &overrides);
    take_exactly(&mut client, "destination", 0..6);

    assert_success(&api.delete(PARAMETER));
    put_shovel(&api, &overrides);
    take_exactly(&mut client, "destination", 0..6);
}

fn stream_that_is_declared_again_is_copied_from_its_start(node: &Node, is_remote: bool) {
    let (api, mut client) = reset_with_stream(node, 5);
    let uri = if is_remote { remote_uri(node.amqp) } else { LOCAL.to_owned() };
    let mut overrides = starting_at(&uri, &json!("first"));
    overrides["src-predeclared"] = json!(true);
    put_shovel(&api, &overrides);
    await_offset(&api, 5);
    take_exactly(&mut client, "destination", 0..5);
    client.delete_queue(1, "source").unwrap();
    declare_stream(&mut client);
    // A remote stream is recognised only once it has reached the saved offset.
    let numbers = if is_remote { 100..108 } else { 100..103 };
    fill_source(node.amqp, numbers.clone());
    take_exactly(&mut client, "destination", numbers);
    node.await_log("the source stream was declared again");
}

/// Stops the shovel by an edit that keeps its position, runs `action`, and restores `overrides`.
fn while_disconnected(api: &Api, overrides: &Value, action: impl FnOnce()) {
    let mut broken = overrides.clone();
    (broken["dest-queue"], broken["dest-predeclared"]) = (json!("missing"), json!(true));
    put_shovel(api, &broken);
    await_status(api, is_terminated);
    action();
    put_shovel(api, overrides);
}

fn remote_stream_without_a_defined_offset_resumes(node: &Node) {
    let (api, mut client) = reset_with_stream(node, 0);
    let overrides = json!({ "src-uri": remote_uri(node.amqp) });
    put_shovel(&api, &overrides);
    until_equal("the shovel subscribes", &1, || {
        client.inspect_queue(1, "source").unwrap().consumers
    });
    while_disconnected(&api, &overrides, || fill_source(node.amqp, 0..3));
    until_equal("the shovel subscribes", &1, || {
        client.inspect_queue(1, "source").unwrap().consumers
    });
    fill_source(node.amqp, 3..5);
    await_offset(&api, 5);
    while_disconnected(&api, &overrides, || fill_source(node.amqp, 5..10));
    await_offset(&api, 10);
    take_exactly(&mut client, "destination", 0..10);
}

fn offsets_from_an_earlier_hop_do_not_make_a_queue_a_stream(node: &Node) {
    let (api, mut client) = reset(node);
    let overrides = json!({ "src-uri": remote_uri(node.amqp), "reconnect-delay": 0.1 });
    let properties = Properties::with_headers(table! { "x-stream-offset" => 7_i64 });
    put_shovel(&api, &overrides);
    publish(node.amqp, ("", "source"), &properties, 0..3);
    take_exactly(&mut client, "destination", 0..3);
    await_status(&api, is_idle);
    while_disconnected(&api, &overrides, || publish(node.amqp, ("", "source"), &properties, 3..6));
    take_exactly(&mut client, "destination", 3..6);
    assert_eq!(await_status(&api, is_idle)["skipped"], 0);
}

fn messages_that_retention_removes_first_are_reported(node: &Node, is_remote: bool) {
    let (api, mut client) = reset_with_stream(node, 5);
    let policy = json!({ "pattern": "source", "definition": { "max-length-bytes": 200 } });
    let uri = if is_remote { remote_uri(node.amqp) } else { LOCAL.to_owned() };
    let overrides = starting_at(&uri, &json!("first"));
    put_shovel(&api, &overrides);
    await_offset(&api, 5);
    assert_success(&api.put("policies/%2F/p", &policy));
    while_disconnected(&api, &overrides, || fill_source(node.amqp, 5..100));
    await_offset(&api, 100);
    let skipped = 100 - ready(&mut client, "destination");
    assert!(skipped > 0);
    assert_eq!(await_status(&api, is_idle)["skipped"], skipped);
    node.await_log("removed messages before the shovel read them");
    let problems = api.get_json("problems?fresh=true").to_string();
    assert!(problems.contains("shovel_skipped_messages"), "{problems}");
}

#[test]
fn restored_shovel_continues_at_its_position() {
    let (old, api, mut client) = start_with_stream(10);
    // The destination stores these durably, so the backup must contain them.
    publish(old.amqp, ("", "source"), &Properties::default(), 10..20);
    let overrides = starting_at(LOCAL, &json!("first"));
    put_shovel(&api, &overrides);
    await_offset(&api, 20);
    // A shovel saves its position when it stops.
    while_disconnected(&api, &overrides, || assert_eq!(ready(&mut client, "destination"), 20));
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("backup");
    let run = |node: &Node, command: &str| {
        let output = leveretctl(&Api::new(node.http), &[command, path.to_str().unwrap()]);
        assert_eq!(output.code, 0, "{output:?}");
    };
    run(&old, "backup");
    let new = NodeBuilder::new().start();
    // The restored stream gets another ID than it had.
    let (api, mut client) = (Api::new(new.http), channel(new.amqp).unwrap());
    declare(&mut client, "temporary");
    client.delete_queue(1, "temporary").unwrap();
    run(&new, "restore");
    fill_source(new.amqp, 20..25);
    let status = await_status(&api, |status| is_idle(status) && status["forwarded"] == 5);
    assert_eq!(status["skipped"], 0);
    take_exactly(&mut channel(new.amqp).unwrap(), "destination", 0..25);
}

fn stream_shovel_needs_a_start_and_stops_after_a_count(node: &Node) {
    let (api, mut client) = reset_with_stream(node, 10);
    put_shovel(&api, &json!({}));
    assert!(reason(&await_status(&api, is_terminated)).contains("set x-stream-offset"));

    let mut overrides = starting_at(LOCAL, &json!(2));
    overrides["src-delete-after"] = json!(3);
    put_shovel(&api, &overrides);
    until_equal("the shovel deletes itself", &json!([]), || api.get_json("shovels"));
    take_exactly(&mut client, "destination", 2..5);
}

fn messages_can_be_moved_into_a_stream_but_not_out_of_it(node: &Node) {
    let (api, mut client) = reset_with_stream(node, 1);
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
