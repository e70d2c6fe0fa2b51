//! Command-line definition: named journals and activation sequences.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::short_node_option;

/// Named journal management and offline inspection.
#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub enum JournalCommand {
    /// Lists the cluster's named journals and their state on the target node.
    List,
    /// Creates a named journal.
    #[command(arg = short_node_option())]
    Create {
        /// Journal name.
        name: String,
        /// Primary node. Defaults to the target node (`--url`).
        #[arg(long, default_value = "")]
        node: String,
        /// Backup node. By default the journal has no backup.
        #[arg(long, default_value = "")]
        backup: String,
    },
    /// Adds a backup to an unreplicated journal while it stays active.
    SetBackup {
        /// Journal name.
        name: String,
        /// Backup node.
        node: String,
    },
    /// Removes the passive node from a journal pair.
    RemoveBackup {
        /// Journal name.
        name: String,
        /// Do not verify the remaining copy. Messages that it cannot read are lost.
        #[arg(long)]
        force: bool,
    },
    /// Deletes a journal that has no queues.
    Delete {
        /// Journal name.
        name: String,
    },
    /// Lists journals that exist on disk but not in the cluster metadata.
    ListAbandoned,
    /// Activates a node's copy regardless of its state file, or restores an abandoned journal with
    /// its queues. Requires `--force` and `--confirm`.
    #[command(arg = short_node_option())]
    Adopt {
        /// Journal name.
        name: String,
        /// Node with the copy. Defaults to the target node or, for an abandoned journal, the node
        /// with the newest copy.
        #[arg(long, default_value = "")]
        node: String,
        /// Journal UID, needed if several journals on disk have this name.
        #[arg(long, default_value = "")]
        uid: String,
        /// Data loss confirmation.
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Replaces a node's copy with a saved copy and activates it. All messages confirmed since it
    /// was last in sync are lost.
    #[command(arg = short_node_option())]
    RestoreCopy {
        /// Journal name.
        name: String,
        /// Activation sequence of the saved copy. If several match, the most recently saved is
        /// used.
        sequence: u64,
        /// Node name, such as `leveret@n1`. Defaults to the target node (`--url`).
        #[arg(long, default_value = "")]
        node: String,
        /// Data loss confirmation.
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Moves a node's unused copy to the saved copies, forcing a new initial sync.
    #[command(arg = short_node_option())]
    DiscardCopy {
        /// Journal name.
        name: String,
        /// Node name, such as `leveret@n1`. Defaults to the target node (`--url`).
        #[arg(long, default_value = "")]
        node: String,
        /// Data loss confirmation.
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Prints the segments and keyspaces.
    Inspect {
        /// Journal directory, data directory or named journal directory. For a named journal, the
        /// activation sequence and saved copies are also printed.
        directory: PathBuf,
        /// Read the journal even if a node is using it. The result may be inconsistent.
        #[arg(long = "even-if-in-use")]
        even_if_in_use: bool,
    },
    /// Verifies every record and fails if any is corrupt.
    Verify {
        /// Journal directory, or the data directory that contains it.
        directory: PathBuf,
        /// Read the journal even if a node is using it. The result may be inconsistent.
        #[arg(long = "even-if-in-use")]
        even_if_in_use: bool,
    },
}

/// Confirmation flags for operations that may lose data.
#[derive(Debug, Args)]
pub struct Confirmation {
    /// Accept possible data loss.
    #[arg(long)]
    pub force: bool,
    /// Repeat the journal name to confirm.
    #[arg(long, default_value = "")]
    pub confirm: String,
    /// Print the change without applying it.
    #[arg(long = "dry-run")]
    pub dry_run: bool,
}

/// Activation sequence commands. They work offline if given a data directory.
#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub enum ActivationCommand {
    /// Lists journal copies with their classification and the coordinated sequence (negative for a
    /// claim). Read-only.
    List {
        /// Data directory to read; the node may be running. Omit to query the cluster.
        directory: Option<PathBuf>,
        /// List only this journal.
        #[arg(long)]
        journal: Option<String>,
        /// Classify each copy against this coordinated sequence (negative for a claim).
        #[arg(long, allow_negative_numbers = true, requires = "directory")]
        coordinated: Option<i64>,
        /// Treat the node as the one on which the journals were created, which may activate a
        /// journal that has never been active.
        #[arg(long = "initial-member", requires = "directory")]
        initial_member: bool,
    },
    /// Sets an activation sequence, offline or in the cluster. Requires `--force` and `--confirm`.
    #[command(arg = short_node_option())]
    Set {
        /// Data directory of a stopped node. Omit to apply the change through the cluster.
        directory: Option<PathBuf>,
        /// Journal name.
        #[arg(long)]
        journal: String,
        /// New activation sequence.
        #[arg(long)]
        to: u64,
        /// Set only the local sequence. The copy must not be in use.
        #[arg(long, conflicts_with_all = ["coordinated", "directory"])]
        local: bool,
        /// Set only the coordinated sequence.
        #[arg(long, conflicts_with = "directory")]
        coordinated: bool,
        /// Node whose copy to change or continue from. Defaults to the target node for the local
        /// sequence, and to any node with a matching copy for the coordinated sequence.
        #[arg(long, conflicts_with = "directory")]
        node: Option<String>,
        /// Accept possible data loss.
        #[arg(long)]
        force: bool,
        /// Repeat the journal name to confirm.
        #[arg(long)]
        confirm: Option<String>,
        /// Print the change without applying it.
        #[arg(long = "dry-run")]
        dry_run: bool,
    },
}
