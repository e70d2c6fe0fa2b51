//! Fuzzes the MQTT session state machine. See [`common`] for the input and the checks.

#![no_main]

mod common;

use bytes::BytesMut;
use rmqtt_codec::types::Publish;
use rmqtt_codec::{MqttCodec, MqttPacket, v3, v5};
use tokio_util::codec::Decoder as _;

const TARGET: common::Target = common::Target {
    logins: &[
        // 3.1.1 with a persistent and with a clean session.
        b"\x10\x13\0\x04MQTT\x04\xc0\0\x3c\0\x01c\0\x01u\0\x01p",
        b"\x10\x13\0\x04MQTT\x04\xc2\0\x3c\0\x01c\0\x01u\0\x01p",
        // 5 with Session Expiry Interval 60 and Topic Alias Maximum 2.
        b"\x10\x1c\0\x04MQTT\x05\xc0\0\x3c\x08\x11\0\0\0\x3c\x22\0\x02\0\x01c\0\x01u\0\x01p",
        // 5 with Receive Maximum 2 and Maximum Packet Size 100.
        b"\x10\x1c\0\x04MQTT\x05\xc2\0\x3c\x08\x21\0\x02\x27\0\0\0\x64\0\x01c\0\x01u\0\x01p",
        // 3.1.
        b"\x10\x15\0\x06MQIsdp\x03\xc0\0\x3c\0\x01c\0\x01u\0\x01p",
    ],
    new_session: |limits, implicit_login, choices| {
        let config = mqtt::Config {
            limits,
            implicit_login,
            prefetch: if choices.one_in(2) { 2 } else { 10 },
            uses_quorum_queues: Some(choices.one_in(2)),
            disconnect_on_unauthorized: !choices.one_in(2),
            ..mqtt::Config::default()
        };
        mqtt::Session::boxed(config, 1)
    },
    check_output,
};

libfuzzer_sys::fuzz_target!(|input: &[u8]| common::run(&TARGET, common::split(input)));

fn check_output(mut output: BytesMut, protocol: &str) {
    let mut codec = match protocol {
        "MQTT 5-0" => MqttCodec::V5(v5::Codec::default()),
        _ => MqttCodec::V3(v3::Codec::default()),
    };
    while !output.is_empty() {
        match codec.decode(&mut output).expect("a valid packet").expect("a complete packet").0 {
            MqttPacket::V3(v3::Packet::Publish(publish))
            | MqttPacket::V5(v5::Packet::Publish(publish)) => check_strings(&publish),
            _ => {}
        }
    }
}

/// The decoder accepts these, but a client must close the connection.
fn check_strings(Publish { topic, properties, .. }: &Publish) {
    let response_topic = properties.iter().filter_map(|it| it.response_topic.as_ref());
    let has_alias = properties.as_ref().is_some_and(|it| it.topic_alias.is_some());
    for topic in response_topic.chain(Some(topic).filter(|it| !(has_alias && it.is_empty()))) {
        assert!(model::mqtt::is_valid_topic(topic), "invalid topic {topic:?}");
    }
    if let Some(properties) = properties {
        let user = properties.user_properties.iter().flat_map(|(name, value)| [name, value]);
        for text in user.chain(&properties.content_type) {
            assert!(!text.contains('\0'), "null character in {text:?}");
        }
    }
}
