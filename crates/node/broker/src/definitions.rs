//! Imports the files of `definitions.path` at the start, before the node accepts AMQP clients.

mod history;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use admin_api::AdminApi;
use admin_api::body::definitions::SkippedDefinition;
use config::{Config, files};
use management::api::definitions::{plan_import, remove_skipped};
use management::http::body::JsonObject;
use management::http::error::ApiResult;
use metadata::boot::INTERNAL_USER;
use metadata::command::Command;
use metadata::state::State;
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use self::history::History;
use crate::admin::AdminBackend;
use crate::node::Node;

/// The global parameter in which earlier releases have stored the hash of the last import.
const HASH_PARAMETER: &str = "imported_definition_hash_value";
/// How long an import waits for the configured and connected peers to register, so that the quorum
/// queues of a new cluster get a member on each of them.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The files of `definitions.path`.
#[derive(Debug)]
pub(crate) struct DefinitionFiles {
    path: PathBuf,
    /// The lists of all files, joined in name order so that their policies take effect together.
    body: JsonObject,
    /// SHA-256 of their contents, in hexadecimal.
    hash: String,
}

impl DefinitionFiles {
    /// Reads and validates the configured files, if any. Blocks.
    pub(crate) fn read(config: &Config) -> Result<Option<Self>, String> {
        let Some(path) = &config.definitions.path else { return Ok(None) };
        let mut paths = files::list(path, "").map_err(|error| describe(path, error))?;
        paths.retain(|path| !path.is_dir());
        // Docker creates an empty directory in place of a mounted file that does not exist. The
        // node would start with the default user instead of the defined ones.
        if paths.is_empty() {
            return Err(describe(path, "the directory has no files; check the path or the mount"));
        }
        let (mut joined, mut hash) = (JsonObject::new(), Sha256::new());
        for path in paths {
            let json = runtime::text::read(&path).map_err(|error| describe(&path, error))?;
            hash.update(&json);
            let body: JsonObject =
                serde_json::from_str(&json).map_err(|error| describe(&path, error))?;
            let plan = plan_import(&State::new(), &body, None, INTERNAL_USER, false);
            plan.map_err(|error| describe(&path, error.reason))?;
            for (key, value) in body {
                match (joined.get_mut(&key), value) {
                    (Some(Value::Array(all)), Value::Array(more)) => all.extend(more),
                    (Some(Value::Array(_)), _) => {}
                    (Some(product), _) if *product == admin_api::version::PRODUCT_NAME => {}
                    (_, value) => drop(joined.insert(key, value)),
                }
            }
        }
        Ok(Some(Self { path: path.clone(), body: joined, hash: hex::encode(hash.finalize()) }))
    }

    pub(crate) fn user_names(&self) -> impl Iterator<Item = String> {
        let users = self.body.get("users").and_then(Value::as_array).into_iter().flatten();
        users.filter_map(|user| Some(user["name"].as_str()?.to_owned()))
    }

    /// Imports what has changed in the files, waiting for a majority of the cluster if necessary.
    pub(crate) async fn import(self, node: &Arc<Node>) -> Result<(), String> {
        let history = History::read(&node.router.state(), &node.config.node.name);
        if node.config.definitions.skip_if_unchanged && history.is_current(&self.body) {
            tracing::info!("definitions are unchanged; skipping the import");
            return Ok(());
        }
        drop(tokio::time::timeout(REGISTRATION_TIMEOUT, wait_for_peers(node)).await);
        let backend = AdminBackend::new(Arc::clone(node));
        let skipped = loop {
            match self.try_import(node, &backend).await {
                Ok(skipped) => break skipped.len(),
                Err(error) if error.status.is_server_error() => {
                    let reason = error.reason;
                    tracing::warn!(reason, "failed to import definitions; retrying");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Err(error) => return Err(describe(&self.path, error.reason)),
            }
        };
        tracing::info!(path = %self.path.display(), skipped, "definitions imported");
        Ok(())
    }

    async fn try_import(
        &self,
        node: &Node,
        backend: &AdminBackend,
    ) -> ApiResult<Vec<SkippedDefinition>> {
        // A restarted node may be behind, and the plan copies omitted fields from the state.
        node.metadata_store.submit(Command::barrier()).await?;
        let state = backend.state();
        let mut history = History::read(&state, &node.config.node.name);
        let hash = state.global_parameter(HASH_PARAMETER);
        if history.is_empty() && hash.is_some_and(|hash| hash.value == self.hash) {
            history.assume_imported(&self.body);
        }
        let is_partial = node.config.definitions.skip_if_unchanged && !history.is_empty();
        let mut changed = history.changed(&self.body);
        history.keep_passwords(&mut changed, &state);
        let body = if is_partial { &changed } else { &self.body };
        // A changed object may refer to one that has been deleted since, such as a user.
        let plan = plan_import(&state, body, None, INTERNAL_USER, is_partial)?;
        let skipped = plan.apply(backend, INTERNAL_USER).await?;
        let mut imported = self.body.clone();
        remove_skipped(&mut imported, &skipped);
        for command in history.record(&imported) {
            backend.submit_imported(command, INTERNAL_USER).await?;
        }
        Ok(skipped)
    }
}

async fn wait_for_peers(node: &Node) {
    let is_registered = |name: &str| node.router.state().nodes().any(|node| *node.name == *name);
    while !node.config.cluster.peers.iter().all(|peer| is_registered(&peer.name))
        || !node.cluster.connected_peers().iter().all(|peer| is_registered(&peer.name))
    {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn describe(path: &std::path::Path, problem: impl std::fmt::Display) -> String {
    format!("definitions.path: {}: {problem}", path.display())
}
