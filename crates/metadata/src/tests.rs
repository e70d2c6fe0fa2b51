//! Golden tests of the formats that are stored or sent to other nodes.

mod golden;

use model::id::{NodeId, QueueId};

use self::golden::{assert_golden, examples};
use crate::command::Command;
use crate::declarations::Declarations;
use crate::store::WriteOp;
use crate::store::record::{self, Record};

#[test]
fn command_format_is_unchanged() {
    let commands = examples::<Command>();
    assert_golden("commands", commands.iter().map(Command::encode));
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
    }
    add(Record::Policy(&examples().remove(0), true));
    assert_golden("records", lines);
}
