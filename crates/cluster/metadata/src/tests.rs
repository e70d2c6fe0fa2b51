//! Golden tests of the formats that are stored or sent to other nodes.

mod delayed;
mod examples;
mod streams;

use model::id::{NodeId, QueueId};

use self::examples::examples;
use crate::command::Command;
use crate::declarations::Declarations;
use crate::golden;
use crate::store::WriteOp;
use crate::store::record::{self, Record};

/// Compares `encoded`, one item per line, with `tests/golden/{name}.txt`. `UPDATE=1` rewrites the
/// file.
fn assert_golden(name: &str, encoded: impl IntoIterator<Item = impl AsRef<[u8]>>) {
    let path = format!("{}/tests/golden/{name}.txt", env!("CARGO_MANIFEST_DIR"));
    let to_line = |bytes: &[u8]| bytes.escape_ascii().to_string().replace("\\\"", "\"") + "\n";
    let actual: String = encoded.into_iter().map(|bytes| to_line(bytes.as_ref())).collect();
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(&path, &actual).unwrap();
    }
    let expected = std::fs::read_to_string(&path).unwrap();
    for (actual, expected) in actual.split('\n').zip(expected.split('\n')) {
        assert_eq!(actual, expected, "{path} differs: raise the format version and use UPDATE=1");
    }
}

#[test]
fn commands_match_golden() {
    let commands = examples::<Command>();
    // The examples gain every new field, so only the stored commands must keep their encoding.
    let lines = golden::name_samples(&commands, Command::encode);
    for (name, bytes) in golden::load("metadata-commands", &lines) {
        assert_eq!(Command::decode(&bytes).map(|command| command.encode()), Ok(bytes), "{name}");
    }
    for command in commands {
        assert_eq!(Command::decode(&command.encode()), Ok(command));
    }
}

#[test]
fn declarations_format_is_unchanged() {
    assert_golden("declarations", [examples::<Declarations>()[0].encode()]);
}

#[test]
fn record_format_is_unchanged() {
    let mut lines = Vec::new();
    let mut add = |record: Record<'_>| {
        let WriteOp::Put(key, value) = record::put(&record) else { panic!("expected a put") };
        lines.push([key, value].join(&b' '));
    };
    macro_rules! add_all {
        ($value:ident: $($variant:ident $fields:tt)*) => {
            // Fails to compile if a variant is missing.
            const _: fn(Record<'_>) = |record| match record { $(Record::$variant(..))|* => {} };
            $(for $value in examples() { add(Record::$variant $fields); })*
        };
    }
    add_all! { value:
        LastQueue(QueueId(value)) LastNode(value) LastIncarnation(value) Node(&value)
        ClusterId(value) LastToken(value) Lock(&value) Register(&value) Journal(&value)
        Forgotten(NodeId(value)) GlobalParameter(&value) User(&value) UserLimit("user", value, 1)
        Vhost(&value) VhostLimit("vhost", value, 1) Permission(&value) TopicPermission(&value)
        Parameter(&value) Policy(&value, false) Exchange(&value) Queue(&value) Binding(&value)
        ClientClaim(&value) SessionState("vhost", "queue", &[value])
    }
    add(Record::Policy(&examples().remove(0), true));
    assert_golden("records", lines);
}
