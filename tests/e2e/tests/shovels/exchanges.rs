//! Shovels whose source is an exchange.

use super::*;

const ORDERS: (&str, &str) = ("amq.topic", "orders");

/// Sets a shovel from [`ORDERS`] at `uri`. It waits until `destination` has been declared.
fn put_exchange_shovel(api: &Api, uri: &str, key: &str) {
    let overrides = json!({
        "src-uri": uri, "src-queue": null, "src-exchange": ORDERS.0, "src-exchange-key": key,
        "dest-predeclared": true, "reconnect-delay": 0.1,
    });
    put_shovel(api, &overrides);
}

/// Waits until the exchange has only a binding with `key`, and returns the name of its queue.
#[track_caller]
fn await_binding(api: &Api, key: &str) -> String {
    let bindings = || api.get_json("exchanges/%2F/amq.topic/bindings/source");
    until_equal("the shovel binds its queue", &vec![json!(key)], || {
        bindings().as_array().unwrap().iter().map(|it| it["routing_key"].clone()).collect()
    });
    bindings()[0]["destination"].as_str().unwrap().to_owned()
}

#[track_caller]
fn await_deleted(api: &Api, queue: &str) {
    until("the queue is deleted", || api.get(&format!("queues/%2F/{queue}")).status == 404);
}

#[test]
fn backlog_survives_restarts_and_edits_and_goes_with_the_shovel() {
    for is_remote in [false, true] {
        let (mut near, mut far) = (NodeBuilder::new().start(), NodeBuilder::new().start());
        let uri = if is_remote { remote_uri(far.amqp) } else { LOCAL.to_owned() };
        let source = if is_remote { &far } else { &near };
        let (api, source_api, address) = (Api::new(near.http), Api::new(source.http), source.amqp);
        let send = |key, range| publish(address, (ORDERS.0, key), &Properties::persistent(), range);
        put_exchange_shovel(&api, &uri, "orders");
        let queue = await_binding(&source_api, "orders");
        send("orders", 0..10);
        assert_success(&api.delete("shovels/vhost/%2F/s/restart"));
        send("orders", 10..20);
        near.restart();
        send("orders", 20..30);
        near.kill_and_restart();
        far.kill_and_restart();
        put_exchange_shovel(&api, &uri, "invoices");
        assert_eq!(await_binding(&source_api, "invoices"), queue);
        send("invoices", 30..40);
        for path in [PARAMETER, "shovels/vhost/%2F/s"] {
            let loss = &api.delete(&format!("loss/{path}")).json()["queues"][0];
            assert_eq!((&loss["name"], &loss["may_lose_more"]), (&json!(queue), &json!(is_remote)));
            assert_eq!(loss["messages"], if is_remote { 0 } else { 40 });
        }
        let mut client = channel(near.amqp).unwrap();
        declare(&mut client, "destination");
        take_exactly(&mut client, "destination", 0..40);

        // The deletion outlasts an outage of the source and a crash of the shovel's node.
        far.kill();
        assert_success(&api.delete(PARAMETER));
        if is_remote {
            near.await_log("failed to delete the queue");
            near.kill();
            far.start();
            near.start();
        }
        await_deleted(&source_api, &queue);
    }
}

#[test]
fn backlog_survives_the_loss_of_the_node_that_runs_the_shovel() {
    let mut cluster = ClusterBuilder::new().start();
    put_exchange_shovel(&cluster.api(0), LOCAL, "orders");
    let queue = await_binding(&cluster.api(0), "orders");
    let lost = owner(&await_status(&cluster.api(0), is_terminated));
    let other = (lost + 1) % 3;
    publish(cluster.amqp(other), ORDERS, &Properties::persistent(), 0..10);
    cluster.kill(lost);
    cluster.await_depth(other, &queue, 10);
    publish(cluster.amqp(other), ORDERS, &Properties::persistent(), 10..20);
    let mut client = cluster.channel(other);
    declare(&mut client, "destination");
    assert_first_arrivals(&mut client, 20);
}

#[test]
fn new_source_keeps_the_old_queue_only_if_it_has_messages() {
    let node = NodeBuilder::new().start();
    for (uri, count) in
        [LOCAL, &remote_uri(node.amqp)].into_iter().flat_map(|it| [(it, 0), (it, 3)])
    {
        let (api, mut client) = clear(&node);
        put_exchange_shovel(&api, uri, "orders");
        let queue = await_binding(&api, "orders");
        publish(node.amqp, ORDERS, &Properties::persistent(), 0..count);
        put_shovel(&api, &json!({}));
        await_status(&api, |status| is_running(status) && status["src_queue"] == "source");
        assert_eq!(api.get_json("exchanges/%2F/amq.topic/bindings/source"), json!([]));
        if count > 0 {
            take_exactly(&mut client, &queue, 0..count);
            client.delete_queue(1, &queue).unwrap();
        }
        await_deleted(&api, &queue);
    }
}

#[test]
fn clusters_with_the_same_shovel_have_separate_queues_and_a_restore_keeps_its_own() {
    let [far, first, second, restored] = [(); 4].map(|()| NodeBuilder::new().start());
    let (far_api, path) = (Api::new(far.http), far.temp_dir().join("backup"));
    for (node, count) in [(&first, 1), (&second, 2)] {
        put_exchange_shovel(&Api::new(node.http), &remote_uri(far.amqp), "orders");
        until_equal("the shovel binds its queue", &Some(count), || {
            far_api.get_json("exchanges/%2F/amq.topic/bindings/source").as_array().map(Vec::len)
        });
    }
    assert_eq!(leveretctl(&Api::new(first.http), &["backup", path.to_str().unwrap()]).code, 0);
    drop(first);
    publish(far.amqp, ORDERS, &Properties::persistent(), 0..5);
    assert_eq!(leveretctl(&Api::new(restored.http), &["restore", path.to_str().unwrap()]).code, 0);
    for node in [second, restored] {
        let mut client = channel(node.amqp).unwrap();
        declare(&mut client, "destination");
        take_exactly(&mut client, "destination", 0..5);
    }
}

#[test]
fn user_who_may_declare_only_generated_names_keeps_its_backlog() {
    let mut node = NodeBuilder::new().start();
    let api = Api::new(node.http);
    assert_success(&api.put("users/u", &json!({"password": "secret", "tags": ""})));
    let permission = json!({"configure": "^amq", "write": "^amq", "read": "^amq"});
    assert_success(&api.put("permissions/%2F/u", &permission));
    for uri in ["amqp://u:secret@".to_owned(), format!("amqp://u:secret@{}/%2F", node.amqp)] {
        put_exchange_shovel(&api, &uri, "orders");
        let queue = await_binding(&api, "orders");
        assert!(queue.starts_with("amq.gen-"));
        publish(node.amqp, ORDERS, &Properties::persistent(), 0..3);
        node.kill_and_restart();
        let mut client = channel(node.amqp).unwrap();
        declare(&mut client, "destination");
        take_exactly(&mut client, "destination", 0..3);
        assert_eq!(await_binding(&api, "orders"), queue);
        assert_success(&api.delete(PARAMETER));
        await_deleted(&api, &queue);
        assert_success(&api.delete("queues/%2F/destination"));
    }
}
