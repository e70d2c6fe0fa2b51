//! Remembers which objects each node has imported, so that a restart undoes no later change.
//!
//! A node's record has a fingerprint of every object in its files, and a number above those of all
//! earlier records. An object is known if it is in that record or in a later one of another node.
//! A node without a record goes by the latest one.

use std::collections::{BTreeMap, BTreeSet};

use management::http::body::JsonObject;
use metadata::command::Command;
use metadata::objects::Name;
use metadata::objects::parameter::{GlobalParameter, INTERNAL_PREFIX};
use metadata::state::State;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

const KIND: &str = "imported.";
/// The section of the fingerprints that cover only a password.
const PASSWORD: &str = "password";
/// The fingerprints in one parameter, whose size is limited.
const PART_OBJECTS: usize = 10_000;

/// The imports that concern one node.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The start of the names of the node's own parts.
    prefix: String,
    /// Those parts, and the parts of former members.
    replaced: Vec<Name>,
    own: BTreeSet<String>,
    known: BTreeSet<String>,
    latest: u64,
}

impl History {
    pub(super) fn read(state: &State, node: &str) -> Self {
        let number = |part: &GlobalParameter| part.value["number"].as_u64().unwrap_or(0);
        let kind = format!("{KIND}{node}/");
        let latest = state.internal_parameters(KIND).map(|it| number(it)).max().unwrap_or(0);
        let since = state.internal_parameters(&kind).map(|it| number(it)).min().unwrap_or(latest);
        let mut history =
            Self { prefix: format!("{INTERNAL_PREFIX}{kind}"), latest, ..Self::default() };
        for part in state.internal_parameters(KIND) {
            let objects = part.value["objects"].as_str().unwrap_or_default().split(' ');
            let is_own = part.name.starts_with(&history.prefix);
            history
                .known
                .extend(objects.clone().filter(|_| number(part) >= since).map(str::to_owned));
            history.own.extend(objects.filter(|_| is_own).map(str::to_owned));
            if is_own || !state.nodes().any(|it| part.name.contains(&format!("{KIND}{}/", it.name)))
            {
                history.replaced.push(Name::clone(&part.name));
            }
        }
        history
    }

    pub(super) fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    pub(super) fn assume_imported(&mut self, body: &JsonObject) {
        self.known.extend(fingerprints(body));
    }

    /// Whether there is nothing to import or to record.
    pub(super) fn is_current(&self, body: &JsonObject) -> bool {
        self.own == fingerprints(body) && objects(&self.changed(body)).next().is_none()
    }

    /// The definitions without the known objects. Those that the broker deletes by itself stay,
    /// with their bindings.
    pub(super) fn changed(&self, body: &JsonObject) -> JsonObject {
        let is_temporary = |it: &Value| {
            it["durable"] == false
                || it["auto_delete"] == true
                || it["arguments"].get("x-expires").is_some()
        };
        let temporary = objects(body).filter(|(_, it)| is_temporary(it));
        let names: BTreeSet<_> =
            temporary.map(|(_, it)| (it["vhost"].as_str(), it["name"].as_str())).collect();
        let mut edited = fingerprints_by_identity(body);
        edited.retain(|_, fingerprint| !self.known.contains(fingerprint));
        let mut changed = body.clone();
        for (section, list) in &mut changed {
            let Value::Array(list) = list else { continue };
            list.retain(|it| {
                let is_end = |end: &str| names.contains(&(it["vhost"].as_str(), it[end].as_str()));
                is_temporary(it)
                    || is_end("source")
                    || is_end("destination")
                    || edited.contains_key(&identity(section, it))
            });
        }
        changed
    }

    /// Gives the users in `changed` their current passwords, unless those were edited too.
    pub(super) fn keep_passwords(&self, changed: &mut JsonObject, state: &State) {
        let fingerprints = fingerprints_by_identity(changed);
        let users = changed.get_mut("users").and_then(Value::as_array_mut).into_iter().flatten();
        for entry in users.filter(|it| self.known.contains(&fingerprints[&identity(PASSWORD, it)]))
        {
            if let Some(user) = entry["name"].as_str().and_then(|name| state.user(name)) {
                entry["password"] = Value::Null;
                entry["password_hash"] = json!(user.password_hash);
                entry["hashing_algorithm"] = json!(user.hashing_algorithm);
            }
        }
    }

    /// The commands that make `body` the node's record.
    pub(super) fn record(&self, body: &JsonObject) -> Vec<Command> {
        let all = fingerprints(body);
        if all == self.own {
            return Vec::new();
        }
        let (all, number) = (Vec::from_iter(all), self.latest + 1);
        let parts = all.chunks(PART_OBJECTS).enumerate().map(|(index, objects)| {
            let value = json!({"number": number, "objects": objects.join(" ")});
            let name = format!("{}{number}.{index}", self.prefix).into();
            Command::PutGlobalParameter(GlobalParameter { name, value })
        });
        let old = self.replaced.iter().cloned();
        parts.chain(old.map(|name| Command::DeleteGlobalParameter { name })).collect()
    }
}

fn objects(body: &JsonObject) -> impl Iterator<Item = (&str, &Value)> {
    let lists = body.iter().filter_map(|(section, list)| Some((section, list.as_array()?)));
    lists.flat_map(|(section, list)| list.iter().map(|object| (section.as_str(), object)))
}

fn fingerprints(body: &JsonObject) -> BTreeSet<String> {
    fingerprints_by_identity(body).into_values().collect()
}

/// The entries for one object share a fingerprint, because later files override earlier ones.
fn fingerprints_by_identity(body: &JsonObject) -> BTreeMap<String, String> {
    let mut all = BTreeMap::<String, String>::new();
    for (section, object) in objects(body) {
        let mut add = |section: &str, content: &Value| {
            let fingerprint = all.entry(identity(section, object)).or_default();
            let mut canonical = json!([fingerprint, section, content]);
            canonical.sort_all_objects();
            *fingerprint = hex::encode(&Sha256::digest(canonical.to_string())[..8]);
        };
        add(section, object);
        if section == "users" {
            let keys = ["name", "password", "password_hash", "hashing_algorithm"];
            add(PASSWORD, &json!(keys.map(|key| &object[key])));
        }
    }
    all
}

fn identity(section: &str, object: &Value) -> String {
    let keys = "vhost name user component exchange source destination routing_key".split(' ');
    keys.fold(section.to_owned(), |identity, key| format!("{identity} {}", object[key]))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts `node` with a file that has these users, and returns the users that it imports.
    fn start(state: &mut State, node: &str, users: &[&str]) -> Vec<String> {
        let users: Vec<_> = users.iter().map(|name| json!({"name": name})).collect();
        let body = JsonObject::from_iter([("users".to_owned(), json!(users))]);
        if state.node_by_name(node).is_none() {
            let id = u64::from(node.as_bytes()[0]);
            let put =
                json!({"id": id, "name": node, "address": "host:1", "role": "full", "boot": 1});
            state.apply(Command::PutNode(serde_json::from_value(put).unwrap())).unwrap();
        }
        let history = History::read(state, node);
        for command in history.record(&body) {
            state.apply(command).unwrap();
        }
        assert!(History::read(state, node).is_current(&body));
        let changed = history.changed(&body);
        objects(&changed).map(|(_, user)| user["name"].as_str().unwrap().to_owned()).collect()
    }

    #[test]
    fn each_edit_is_imported_once_in_a_cluster() {
        let state = &mut State::new();
        assert_eq!(start(state, "a", &["kept", "old"]), ["kept", "old"]);
        assert!(start(state, "b", &["old", "kept"]).is_empty());
        assert_eq!(start(state, "a", &["kept", "new"]), ["new"]);
        assert!(start(state, "b", &["kept", "old"]).is_empty(), "b does not have the edit yet");
        assert!(start(state, "b", &["kept", "new"]).is_empty());
        assert_eq!(start(state, "b", &["kept", "old"]), ["old"], "the edit is reverted");
        assert!(start(state, "a", &["kept", "old"]).is_empty());
        assert_eq!(state.internal_parameters(KIND).count(), 2);
        assert_eq!(state.global_parameters().count(), 0);
        assert_eq!(start(state, "c", &["kept", "new"]), ["new"]);
        assert_eq!(start(state, "d", &["kept", "old"]), ["old"], "a new name goes by the latest");
    }

    #[test]
    fn edit_of_an_entry_is_imported_with_its_overrides() {
        let file =
            |tags| json!({"users": [{"name": "a", "tags": tags}, {"name": "a", "password": "p"}]});
        let (old, new, mut history) = (file(""), file("monitoring"), History::default());
        history.assume_imported(old.as_object().unwrap());
        assert_eq!(json!(history.changed(new.as_object().unwrap())), new);
    }

    #[test]
    fn large_record_has_several_parts() {
        let names: Vec<String> = (0..=PART_OBJECTS / 2).map(|index| index.to_string()).collect();
        let (state, names) =
            (&mut State::new(), names.iter().map(String::as_str).collect::<Vec<_>>());
        assert_eq!(start(state, "a", &names).len(), names.len());
        assert!(start(state, "a", &names).is_empty());
        assert_eq!(state.internal_parameters(KIND).count(), 2);
    }

    #[test]
    fn temporary_queue_and_its_binding_are_imported_at_every_start() {
        let body = json!({
            "queues": [{"vhost": "/", "name": "q", "durable": false}, {"vhost": "/", "name": "r"}],
            "bindings": [{"vhost": "/", "destination": "q"}, {"vhost": "/", "destination": "r"}],
        });
        let (body, mut history) = (body.as_object().unwrap(), History::default());
        history.assume_imported(body);
        let expected = json!({"queues": [body["queues"][0]], "bindings": [body["bindings"][0]]});
        assert_eq!(json!(history.changed(body)), expected);
    }
}
