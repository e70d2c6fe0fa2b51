//! `leveret reincarnate`: turns a copied or restored data directory into that of a new, empty node
//! with the same name.
//!
//! With its old identity the node could vote twice in a term and would lack log entries that it had
//! acknowledged. Its quorum queue members can be rebuilt from other replicas, but its classic
//! queues have no other copy, so the operator must confirm their loss.

use std::io;
use std::path::Path;

use cluster::identity;
use config::{Config, sources};
use journal_pair::abandoned;
use runtime::disk::preview;

use crate::start::recover::{OfflineMetadata, close_journal};
use crate::start::{OpenedStorage, StartError};

/// The outcome of [`reincarnate`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ReincarnateOutcome {
    /// Nothing was changed: a single node has no peers and can keep its identity.
    SingleNode,
    /// Nothing was changed: the directory may hold messages, and deleting them requires `--force`.
    ForceRequired,
    /// The directory has a new identity.
    Reincarnated,
}

/// Deletes the node's data in `directory` and gives it a new identity. Output is passed to `print`
/// line by line.
///
/// # Errors
/// Fails if the directory is not a data directory, is in use, or cannot be read or written. After a
/// write error, the data may be partly deleted, even without `force`.
pub(crate) fn reincarnate(
    directory: &Path,
    force: bool,
    print: &mut dyn FnMut(&str),
) -> Result<ReincarnateOutcome, StartError> {
    let dir_name = directory.display();
    let Some(previous) = identity::read(directory)? else {
        return Err(StartError(format!("{dir_name} is not a Leveret data directory")));
    };
    if let Some(outcome) = preview::run(|| check(directory, &previous, force, print))? {
        return Ok(outcome);
    }
    // Copies of named journals may be stale without their activation sequence showing it.
    let io_error = |error: io::Error| StartError(format!("{dir_name}: {error}"));
    for journal_dir in abandoned::list_dirs(directory).map_err(io_error)? {
        journal_dir.quarantine().map_err(io_error)?;
        print(&format!(
            "The copy of journal '{}' is quarantined until an operator adopts or discards it.",
            journal_dir.name
        ));
    }
    // Delete the data before renewing the identity. An interruption is then safe, because a node
    // with an identity but no journal does not vote.
    for subdir in ["journal", "metadata"] {
        let path = directory.join(subdir);
        runtime::disk::if_exists(runtime::disk::current().remove_dir(&path))
            .map_err(|error| StartError(format!("{}: {error}", path.display())))?;
    }
    let node = identity::regenerate(directory)?;
    let previous = previous.local.node;
    print(&format!("{dir_name} was node {previous} and is now the empty node {node}."));
    Ok(ReincarnateOutcome::Reincarnated)
}

/// Prints what would be lost, and returns the outcome if nothing is to be deleted.
fn check(
    directory: &Path,
    previous: &identity::NodeIdentity,
    force: bool,
    print: &mut dyn FnMut(&str),
) -> Result<Option<ReincarnateOutcome>, StartError> {
    let dir_name = directory.display();
    let opened = OpenedStorage::open_offline(config_for(directory)?)?;
    if opened.cluster_id.is_none() || (previous.sole_member && !previous.superseded && !force) {
        close_journal(opened.journal)?;
        print(&format!(
            "{dir_name} belongs to a single node, which needs no new identity and can be \
             started as it is. If it is a copy from before other nodes joined, and that cluster is \
             still running, repeat with --force, which deletes its data."
        ));
        return Ok(Some(ReincarnateOutcome::SingleNode));
    }
    print(
        "This deletes the node's messages and its copy of the metadata (vhosts, users, policies, \
         exchanges, queues).",
    );
    print(
        "Use this command only while a majority of the cluster runs on current data. Do not use it \
         after restoring all nodes from one backup: it would empty the cluster.",
    );
    let may_have_messages = match OfflineMetadata::read(opened) {
        Ok(offline) => report_losses(offline, print)?,
        Err(error) => {
            print(&format!("The contents of {dir_name} cannot be listed: {error}"));
            true
        }
    };
    if may_have_messages && !force {
        print("Nothing was deleted; repeat with --force to proceed.");
        return Ok(Some(ReincarnateOutcome::ForceRequired));
    }
    Ok(None)
}

fn config_for(directory: &Path) -> Result<Config, StartError> {
    // No other setting affects this command.
    let argument = format!("data_dir={}", directory.display());
    let (entries, errors) = sources::parse_command_line(&[argument]);
    Config::from_entries(entries, errors)
        .map(|(config, _)| config)
        .map_err(|errors| StartError(errors[0].to_string()))
}

/// Prints the data that would be deleted and returns whether it may include messages.
fn report_losses(
    offline: OfflineMetadata,
    print: &mut dyn FnMut(&str),
) -> Result<bool, StartError> {
    let OfflineMetadata { state, opened, .. } = offline;
    let local_id = opened.local.node;
    let members = state.all_queues().filter(|queue| queue.has_raft_group());
    let members = members.filter(|queue| queue.member(local_id).is_some()).count();
    print(&format!("Quorum queue members that will have to be replaced: {members}."));
    let mut messages = 0;
    for queue in state.all_queues().filter(|queue| queue.durable && queue.is_local_to(local_id)) {
        let records =
            opened.recovery.keyspaces().iter().find(|info| info.keyspace == queue.id.into());
        let count = records.map_or(0, |info| info.records);
        messages += count;
        print(&format!(
            "Classic queue '{}' in vhost '{}' will be lost: {count} messages.",
            queue.name, queue.vhost
        ));
    }
    let is_only_copy = |name| state.journal(name).is_some_and(|it| it.nodes().eq([local_id]));
    let mut is_in_named_journal = false;
    for queue in state.all_queues().filter(|it| it.journal.as_deref().is_some_and(is_only_copy)) {
        is_in_named_journal = true;
        print(&format!(
            "Classic queue '{}' in vhost '{}' will be unavailable: its journal has no other copy.",
            queue.name, queue.vhost
        ));
    }
    let OpenedStorage { journal, recovery, .. } = opened;
    drop(recovery);
    close_journal(journal)?;
    Ok(messages > 0 || members > 0 || is_in_named_journal)
}
