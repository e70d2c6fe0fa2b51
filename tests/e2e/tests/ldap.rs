//! The LDAP backend, against `slapd`.

mod slapd;

use e2e::broker::Broker;
use e2e::client::topology::DURABLE;
use e2e::content::Properties;
use e2e::node::NodeBuilder;
use e2e::table;
use e2e::wait::{DEFAULT_TIMEOUT, until};
use serde_json::json;

use self::slapd::{BASE, Slapd};
use crate::authentication::{connect, error_code, get_with};

/// Members of `staff` may use `/` and the console. All may configure names that begin with their own.
fn with_groups(url: &str) -> NodeBuilder {
    let staff = format!("\"cn=staff,ou=groups,{BASE}\"");
    NodeBuilder::new()
        .set("auth.backends", "internal,ldap")
        .set("auth.ldap.servers", url)
        .set("auth.ldap.user_dn_pattern", format!("uid=${{username}},ou=people,{BASE}"))
        .set("auth.ldap.other_bind", format!("uid=service,ou=people,{BASE}"))
        .set("auth.ldap.other_password", "service-password")
        .set("auth.ldap.group_lookup_base", format!("ou=groups,{BASE}"))
        .set("auth.ldap.vhost_access_query", format!("{{in_group_nested, {staff}}}"))
        .set(
            "auth.ldap.resource_access_query",
            r#"{for, [{permission, configure, {match, "${name}", "^${username}-"}},
                      {permission, write, {constant, true}}, {permission, read, {constant, true}}]}"#,
        )
        .set("auth.ldap.tag_queries", format!("[{{management, {{in_group, {staff}}}}}]"))
}

fn login_error(broker: &Broker, user: &str, password: &str) -> Option<u16> {
    error_code(connect(broker, user, password))
}

#[tokio::test]
async fn every_protocol_and_the_console_ask_the_directory() {
    let slapd = Slapd::start();
    let Some(mut broker) =
        Broker::start_local(with_groups(&slapd.url()).listeners(&["mqtt", "stomp"]))
    else {
        return;
    };
    let node = broker.node();
    let (amqp, mqtt, stomp) = (node.amqp, node.listener("mqtt"), node.listener("stomp"));
    // The server treats an empty password as a successful anonymous bind.
    for (password, is_right) in [("alice-password", true), ("wrong", false), ("", false)] {
        let profile = fe2o3_amqp::sasl_profile::SaslProfile::Plain {
            username: "alice".into(),
            password: password.into(),
        };
        let amqp10 = fe2o3_amqp::Connection::builder().container_id("test").sasl_profile(profile);
        let form = format!("username=alice&password={password}");
        let console = broker
            .api
            .anonymous()
            .request_with_headers("POST", "/api/login", &[], Some(&form))
            .unwrap();
        let cookie =
            console.header("set-cookie").and_then(|it| it.split(';').next()).unwrap_or_default();
        let admitted = [
            connect(&broker, "alice", password).is_ok(),
            amqp10.open(&*format!("amqp://{amqp}")).await.is_ok(),
            e2e::mqtt::Options::new(mqtt, "device")
                .login("alice", password)
                .connect()
                .await
                .is_ok(),
            e2e::stomp::Client::log_in(stomp, ("alice", password), DEFAULT_TIMEOUT).is_ok(),
            broker.api.login("alice", password).get("whoami").status == 200,
            get_with(&broker, "/api/whoami", ("cookie", cookie)).status == 200,
        ];
        assert_eq!(admitted, [is_right; 6], "{password}");
    }
    assert!(!broker.node().log().contains("-password"));
}

#[test]
fn groups_decide_and_names_are_never_syntax() {
    let slapd = Slapd::start();
    let lookup = with_groups(&slapd.url())
        .set("auth.ldap.user_dn_pattern", "${username}")
        .set("auth.ldap.dn_lookup_attribute", "uid")
        .set("auth.ldap.dn_lookup_base", BASE)
        .set("auth.ldap.dn_lookup_bind", "anon");
    for setup in [with_groups(&slapd.url()), lookup] {
        let Some(broker) = Broker::start_local(setup) else { return };
        for (user, password, error) in [
            ("ALICE", "alice-password", None),
            ("nested", "nested-password", None),
            ("a.*, (x)", "odd-password", None),
            ("outsider", "outsider-password", Some(530)),
            ("nobody", "alice-password", Some(403)),
            ("al*", "alice-password", Some(403)),
            ("alice ", "alice-password", Some(403)),
            ("\u{ff41}lice", "alice-password", Some(403)),
            ("alice)(uid=alice", "alice-password", Some(403)),
            (r"\61lice", "alice-password", Some(403)),
        ] {
            assert_eq!(login_error(&broker, user, password), error, "{user}");
        }
        let whoami = broker.api.login("Alice", "alice-password").get_json("whoami");
        assert_eq!(json!([whoami["name"], whoami["tags"]]), json!(["alice", ["management"]]));
        assert_eq!(broker.api.login("nested", "nested-password").get("whoami").status, 401);

        let mut client = connect(&broker, "Alice", "alice-password").unwrap();
        let signed = Properties { user_id: Some("Alice".into()), ..Properties::default() };
        client.publish(1, "amq.fanout", "", &signed, "").unwrap();
        client.round_trip(1).unwrap();

        let mut client = connect(&broker, "a.*, (x)", "odd-password").unwrap();
        client.declare_queue(1, "a.*, (x)-jobs", DURABLE, &table! {}).unwrap();
        assert_eq!(
            error_code(client.declare_queue(1, "alice, x-jobs", DURABLE, &table! {})),
            Some(403)
        );
    }
}

#[test]
fn outage_is_temporary_and_a_removal_from_a_group_ends_the_connection() {
    let mut slapd = Slapd::start();
    let Some(broker) =
        Broker::start_local(with_groups(&slapd.url()).set("auth.ldap.cache_ttl", "0s"))
    else {
        return;
    };
    let mut consumer = connect(&broker, "nested", "nested-password").unwrap();
    consumer.declare_queue(1, "nested-jobs", DURABLE, &table! {}).unwrap();
    consumer.consume(1, "nested-jobs", "c").unwrap();

    slapd.stop();
    for password in ["alice-password", "wrong"] {
        assert_eq!(login_error(&broker, "alice", password), Some(320));
    }
    assert_eq!(broker.api.login("alice", "alice-password").get("whoami").status, 503);
    let mut publisher = broker.channel();
    publisher.publish_to_queue(1, "nested-jobs", "during the outage").unwrap();
    publisher.round_trip(1).unwrap();
    assert_eq!(consumer.await_delivery(1).unwrap().text(), "during the outage");

    slapd.start_with_team("outsider");
    until("logins resume", || connect(&broker, "alice", "alice-password").is_ok());
    assert_eq!(consumer.await_close().reply().unwrap().0, 320);
    assert_eq!(login_error(&broker, "nested", "nested-password"), Some(530));
}

#[test]
fn certificate_is_verified_and_the_next_server_takes_over() {
    let slapd = Slapd::start();
    let ca = slapd.ca();
    let after_a_dead_server =
        format!("ldaps://127.0.0.1:{},{}", e2e::node::free_port(), slapd.tls_url());
    for (servers, start_tls) in [(after_a_dead_server, "false"), (slapd.url(), "true")] {
        let setup = || with_groups(&servers).set("auth.ldap.start_tls", start_tls);
        let Some(broker) = Broker::start_local(setup().set("auth.ldap.ca", &ca)) else { return };
        until("the login succeeds", || connect(&broker, "alice", "alice-password").is_ok());
        let mut distrustful = Broker::start_local(setup()).unwrap();
        assert_eq!(login_error(&distrustful, "alice", "alice-password"), Some(320));
        distrustful.node().await_log("certificate");
    }
}
