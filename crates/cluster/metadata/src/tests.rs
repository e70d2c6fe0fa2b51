//! Golden tests of the formats that are stored or sent to other nodes.

mod delayed;
mod examples;
mod streams;

use model::id::{NodeId, QueueId};

use self::examples::examples;
use crate::command::Command;
use crate::declarations::Declarations;
use crate::golden;
use crate::objects::policy::Policy;
use crate::store::WriteOp;
use crate::store::record::{self, Record};

/// Compares `encoded`, one item per line, with `tests/golden/{name}.txt`. `UPDATE=1` rewrites the
/// file, including released records, so the test then no longer shows that those are readable.
fn assert_golden(name: &str, encoded: impl IntoIterator<Item = impl AsRef<[u8]>>) {
    let path = format!("{}/tests/golden/{name}.txt", env!("CARGO_MANIFEST_DIR"));
    let to_line = |bytes: &[u8]| bytes.escape_ascii().to_string().replace("\\\"", "\"") + "\n";
    let actual: String = encoded.into_iter().map(|bytes| to_line(bytes.as_ref())).collect();
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(&path, &actual).unwrap();
    }
    let expected = std::fs::read_to_string(&path).unwrap();
    for (actual, expected) in actual.split('\n').zip(expected.split('\n')) {
        assert_eq!(
            actual, expected,
            "{path} differs: released records must stay readable; see \"Change a stored or peer \
             format\" in CONTRIBUTING.md"
        );
    }
}

#[test]
fn commands_match_golden() {
    let commands = examples::<Command>();
    // The examples gain every new field, so each cluster version stores its own.
    let mut lines = golden::name_samples(&commands, Command::encode);
    for (name, _) in &mut lines {
        *name = format!("{name}.v{}", model::version::LATEST);
    }
    for (name, bytes) in golden::load("metadata-commands", &lines) {
        assert_eq!(Command::decode(&bytes).map(|command| command.encode()), Ok(bytes), "{name}");
    }
    for command in commands {
        assert_eq!(Command::decode(&command.encode()), Ok(command));
    }
}

#[test]
fn command_with_an_unknown_field_is_unsupported_rather_than_shortened() {
    let bytes = b"\x01{\"Atomic\":[{\"DeleteVhost\":{\"name\":\"a\",\"if_empty\":true}}]}";
    let error = Command::decode(bytes).unwrap_err();
    assert!(matches!(error, crate::command::CommandDecodeError::Unsupported(_)));
    assert!(error.to_string().contains("if_empty"), "{error}");
}

#[test]
fn version_is_raised_only_if_every_node_supports_it_and_then_excludes_older_nodes() {
    use model::version::{INITIAL, LATEST};

    use crate::command::PutNode;
    use crate::store::dump;

    let next = LATEST + 1;
    let put = |id: u64, boot, max_version| {
        let (name, max_version) = (format!("n{id}").into(), Some(max_version));
        let example: PutNode = examples().remove(0);
        Command::PutNode(PutNode { id, name, boot, max_version, boot_nonces: vec![], ..example })
    };
    let mut state = crate::state::State::new();
    // The second node is upgraded, and then downgraded again.
    for command in [put(1, 1, next), put(2, 1, next), put(2, 2, LATEST)] {
        state.apply(command).unwrap();
    }
    let refusal = state.apply(Command::RaiseVersion(next)).unwrap_err();
    assert!(refusal.text.contains("'n2' runs an older release"), "{refusal}");
    assert_eq!(state.version(), INITIAL);

    for command in [put(2, 3, next), Command::RaiseVersion(next), Command::RaiseVersion(INITIAL)] {
        state.apply(command).unwrap();
    }
    assert_eq!(state.version(), next);
    for older in [put(2, 4, LATEST), put(3, 1, LATEST)] {
        assert!(state.apply(older).unwrap_err().text.contains("has been finalised"));
    }
    let mut snapshot = bytes::BytesMut::new();
    dump::write(&state, &mut snapshot);
    assert!(dump::read(&snapshot).unwrap_err().reason.contains("use the newer release"));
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
            const _: fn(Record<'_>) = |record| match record { Record::Version(_) $(| Record::$variant(..))* => {} };
            $(for $value in examples() { add(Record::$variant $fields); })*
        };
    }
    add_all! { value:
        LastQueue(QueueId(value)) LastNode(value) LastIncarnation(value) Node(&value)
        ClusterId(value) LastToken(value) Lock(&value) Register(&value) Journal(&value)
        Forgotten(NodeId(value)) GlobalParameter(&value) User(&value) UserLimit("user", value, 1)
        Vhost(&value) VhostLimit("vhost", value, 1) Permission(&value) TopicPermission(&value)
        Parameter(&value) Policy(&Policy { owner: None, ..value }, false) Exchange(&value) Queue(&value) Binding(&value)
        ClientClaim(&value) SessionState("vhost", "queue", &[value])
    }
    let owned: Policy = examples().remove(0);
    add(Record::Policy(&Policy { owner: None, ..owned.clone() }, true));
    add(Record::Version(1));
    add(Record::Policy(&owned, false));
    assert_golden("records", lines);
}
