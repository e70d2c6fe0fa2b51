//! Combines the commands of an import or restore, so that they share a round trip and a sync.

use admin_api::AdminApi;
use metadata::command::Command;
use metadata::limits::Limits;
use metadata::refusal::{Refusal, RefusalKind};
use metadata::state::State;

use super::dry_run::stored_object;

/// An import has one batch in progress, so these limits bound the wait of other declarations.
const MAX_COMMANDS: usize = 128;
/// The last command of a batch may exceed this.
const MAX_BYTES: usize = 256 << 10;

/// Applies at least the first of `commands`, which must not be empty, and returns how many it has
/// applied. Those that would change nothing count as applied, and are not submitted.
///
/// # Errors
/// Returns the refusal of the first command. A later refusal only ends the batch.
pub(in crate::api) async fn submit(
    node: &dyn AdminApi,
    commands: &[Command],
    user: &str,
) -> Result<usize, Refusal> {
    // A batch without changes never waits, and must not block the other requests on this thread.
    tokio::task::yield_now().await;
    let mut draft = State::clone(&node.state());
    let (mut parts, mut count, mut bytes) = (Vec::new(), 0_usize, 0_usize);
    while count < commands.len().min(MAX_COMMANDS) && bytes < MAX_BYTES {
        let command = &commands[count];
        let old = stored_object(&draft, command);
        let is_new = match node.dry_run(&mut draft, command.clone(), Limits::Import) {
            Err(refusal) if count == 0 => return Err(refusal),
            Err(_) => break,
            Ok(is_new) => is_new,
        };
        if is_new || old.is_none() || old != stored_object(&draft, command) {
            // Shovels are checked only as commands of their own. The rare commands that only a
            // restore has are not batched either.
            if old.is_none() || matches!(command, Command::PutParameter(_)) {
                break;
            }
            bytes += command.encode().len();
            parts.push(command.clone());
        }
        count += 1;
    }
    if !parts.is_empty() {
        match node.submit_imported(Command::Atomic(parts), user).await {
            Err(refusal) if refusal.kind == RefusalKind::Unavailable => return Err(refusal),
            // A concurrent change or a full disk affects some part. Single commands tell which.
            Err(_) => count = 0,
            Ok(_) => {}
        }
    }
    if count == 0 {
        node.submit_imported(commands[0].clone(), user).await?;
    }
    Ok(count.max(1))
}
