//! Resource, topic and virtual host permissions.

use e2e::broker::Broker;
use e2e::client::topology::{DURABLE, PASSIVE};
use e2e::client::{ClientError, assert_channel_error};
use e2e::content::Properties;
use e2e::table;
use serde_json::json;

#[test]
fn passive_declare_needs_any_permission() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    for (user, configure, write, read, allowed) in [
        ("read-only", "", "", ".*", true),
        ("write-only", "", ".*", "", true),
        ("configure-only", ".*", "", "", true),
        ("no-permissions", "", "", "", false),
    ] {
        broker.add_user(user, configure, write, read);
        let mut other = broker.options().login(user, "secret").connect().unwrap();
        other.open_channel(1).unwrap();
        let outcome = other.declare_queue(1, "q", PASSIVE, &table! {});
        if allowed {
            outcome.unwrap();
        } else {
            let failure = outcome.unwrap_err();
            assert_eq!(failure.reply().map(|(code, _)| code), Some(403), "{failure:?}");
        }
        broker.api.delete(&format!("users/{user}"));
    }
}

#[test]
fn each_operation_requires_its_permission() {
    let broker = Broker::start();
    let vhost = broker.vhost.clone();
    let mut owner = broker.channel();
    owner.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    owner.declare_exchange(1, "x", "fanout", DURABLE, &table! {}).unwrap();
    let user = "restricted";
    let refusal = |permission: &str, kind: &str, name: &str| {
        format!(
            "ACCESS_REFUSED - {permission} access to {kind} '{name}' in vhost '{vhost}' refused \
             for user '{user}'"
        )
    };
    broker.add_user(user, "^own", "^own", "^own");
    let mut client = broker.options().login(user, "secret").connect().unwrap();
    client.open_channel(1).unwrap();
    assert_channel_error(
        client.declare_queue(1, "other", DURABLE, &table! {}),
        403,
        &refusal("configure", "queue", "other"),
    );
    client.open_channel(1).unwrap();
    assert_channel_error(
        client.declare_exchange(1, "other", "fanout", DURABLE, &table! {}),
        403,
        &refusal("configure", "exchange", "other"),
    );
    client.open_channel(1).unwrap();
    assert_channel_error(client.get(1, "q", true), 403, &refusal("read", "queue", "q"));
    client.open_channel(1).unwrap();
    assert_channel_error(client.consume(1, "q", "c"), 403, &refusal("read", "queue", "q"));
    client.open_channel(1).unwrap();
    assert_channel_error(client.purge(1, "q"), 403, &refusal("read", "queue", "q"));
    client.open_channel(1).unwrap();
    assert_channel_error(client.delete_queue(1, "q"), 403, &refusal("configure", "queue", "q"));
    client.open_channel(1).unwrap();
    client.publish(1, "x", "k", &Properties::default(), "m").unwrap();
    assert_channel_error(client.round_trip(1), 403, &refusal("write", "exchange", "x"));
    client.open_channel(1).unwrap();
    client.publish(1, "", "q", &Properties::default(), "m").unwrap();
    assert_channel_error(client.round_trip(1), 403, &refusal("write", "exchange", "amq.default"));
    client.open_channel(1).unwrap();
    client.declare_queue(1, "own-q", DURABLE, &table! {}).unwrap();
    assert_channel_error(
        client.bind(1, "own-q", "x", "", &table! {}),
        403,
        &refusal("read", "exchange", "x"),
    );
    client.open_channel(1).unwrap();
    assert_channel_error(
        client.bind(1, "q", "x", "", &table! {}),
        403,
        &refusal("write", "queue", "q"),
    );
    client.open_channel(1).unwrap();
    let dead_letter_args = table! { "x-dead-letter-exchange" => "x" };
    assert_channel_error(
        client.declare_queue(1, "own-dead", DURABLE, &dead_letter_args),
        403,
        &refusal("write", "exchange", "x"),
    );
    broker.api.delete(&format!("users/{user}"));
}

#[test]
fn update_secret_rechecks_permissions() {
    let broker = Broker::start();
    let user = "secret-updater";
    broker.add_user(user, ".*", ".*", ".*");
    let mut client = broker.options().login(user, "secret").connect().unwrap();
    client.open_channel(1).unwrap();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    client.consume(1, "q", "c").unwrap();
    client.update_secret("secret", "nothing has changed").unwrap();
    client.round_trip(1).unwrap();
    assert_eq!(client.pending_methods(1), []);
    broker.set_permissions(user, ".*", ".*", "^only-this$");
    client.update_secret("secret", "read permission narrowed").unwrap();
    assert_eq!(client.await_cancel(1).unwrap(), "c");
    broker.api.delete(&format!("users/{user}"));
}

#[test]
fn user_names_are_escaped_in_topic_permissions() {
    let broker = Broker::start();
    let user = "a.*";
    broker.add_user(user, ".*", ".*", ".*");
    let path = format!("topic-permissions/{}/a.%2A", broker.vhost_segment());
    let rule = json!({ "exchange": "amq.topic", "write": "^{username}\\.", "read": ".*" });
    let response = broker.api.put(&path, &rule);
    assert!(response.status < 300, "{}", response.text());
    let mut client = broker.options().login(user, "secret").connect().unwrap();
    client.open_channel(1).unwrap();
    client.publish(1, "amq.topic", "a.*.x", &Properties::default(), "m").unwrap();
    client.round_trip(1).unwrap();
    client.publish(1, "amq.topic", "abc.x", &Properties::default(), "m").unwrap();
    assert_channel_error(
        client.round_trip(1),
        403,
        &format!(
            "ACCESS_REFUSED - write access to topic 'abc.x' in exchange 'amq.topic' in vhost \
             '{}' refused for user 'a.*'",
            broker.vhost
        ),
    );
    broker.api.delete("users/a.%2A");
}

#[test]
fn virtual_hosts_are_isolated() {
    let broker = Broker::start();
    let user = "no-vhost-access";
    let created =
        broker.api.put(&format!("users/{user}"), &json!({ "password": "secret", "tags": "" }));
    assert!(created.status < 300);
    let failure = broker.options().login(user, "secret").connect().unwrap_err();
    let text =
        format!("NOT_ALLOWED - access to vhost '{}' refused for user '{user}'", broker.vhost);
    match failure {
        ClientError::Connection { code: 530, text: actual, .. } => assert_eq!(actual, text),
        other => panic!("{other:?}"),
    }
    let second_vhost = "e2e-second-vhost";
    broker.api.put(&format!("vhosts/{second_vhost}"), &json!({}));
    broker.api.put(
        &format!("permissions/{second_vhost}/guest"),
        &json!({ "configure": ".*", "write": ".*", "read": ".*" }),
    );
    let mut client = broker.options().vhost(second_vhost).connect().unwrap();
    client.open_channel(1).unwrap();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    let mut default_client = broker.channel();
    let text = format!("NOT_FOUND - no queue 'q' in vhost '{}'", broker.vhost);
    assert_channel_error(default_client.inspect_queue(1, "q"), 404, &text);
    assert_eq!(broker.api.delete(&format!("vhosts/{second_vhost}")).status, 204);
    match client.await_close() {
        ClientError::Connection { code: 320, text, .. } => {
            assert!(text.starts_with("CONNECTION_FORCED - vhost"), "{text}");
        }
        other => panic!("{other:?}"),
    }
    broker.api.delete(&format!("users/{user}"));
}
