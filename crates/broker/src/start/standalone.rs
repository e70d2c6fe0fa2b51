//! Loads the metadata of a standalone node at startup.

use cluster::metadata_store::METADATA_STREAM;
use journal::journal::Journal;
use journal::op::{Op, Payload, PutClass, RecordMeta};
use journal::recovery::Recovery;
use metadata::access::password;
use metadata::boot::{Bootstrap, DefaultUser};
use metadata::command::Command;
use metadata::objects::user::HashingAlgorithm;
use metadata::outcome::Outcome;
use metadata::state::State;
use metadata::store::{self, KvStore};
use model::id::Seq;

use crate::config::Config;
use crate::start::{StartError, highest_seq};

/// Owns the metadata state machine during startup, before it is shared.
pub(super) struct MetadataLoader<'a> {
    kv: &'a dyn KvStore,
    journal: &'a Journal,
    pub(super) state: State,
    pub(super) applied: u64,
}

impl<'a> MetadataLoader<'a> {
    /// Loads the stored state and replays newer commands from the journal.
    pub(super) fn load(
        kv: &'a dyn KvStore,
        journal: &'a Journal,
        recovery: &Recovery,
    ) -> Result<Self, StartError> {
        let (state, applied) =
            store::load(kv).map_err(StartError::new)?.unwrap_or((State::new(), 0));
        let mut metadata = Self { kv, journal, state, applied };
        let highest = highest_seq(recovery, METADATA_STREAM).0;
        if applied > highest {
            // A power failure lost journal records that the store had already applied. The journal
            // now has a gap that only the store covers, so the store must be made durable.
            kv.flush().map_err(StartError::new)?;
        }
        let seqs: Vec<Seq> = (applied + 1..=highest).map(Seq).collect();
        let mut records = Vec::with_capacity(seqs.len());
        journal.read(METADATA_STREAM, &seqs, &mut records);
        for (seq, bytes) in seqs.into_iter().zip(records) {
            let bytes = bytes.map_err(|error| {
                StartError(format!(
                    "failed to read metadata command {seq} from the journal: {error}; restore \
                     the data directory from a backup"
                ))
            })?;
            let command = Command::decode(&bytes).map_err(|error| {
                StartError(format!("failed to decode metadata command {seq}: {error}"))
            })?;
            // The command was accepted originally, so a refusal means that earlier state is
            // missing. Skipping it would change the meaning of later commands.
            let outcome = metadata.state.apply(command).map_err(|refusal| {
                StartError(format!(
                    "failed to replay metadata command {seq}: {refusal}; restore the data \
                     directory from a backup"
                ))
            })?;
            metadata.applied = seq.0;
            metadata.save(&outcome)?;
        }
        Ok(metadata)
    }

    fn save(&self, outcome: &Outcome) -> Result<(), StartError> {
        store::save(self.kv, outcome, self.applied).map_err(StartError::new)
    }

    pub(super) fn execute(&mut self, command: Command) -> Result<(), StartError> {
        let payload = Payload::Bytes(command.encode());
        let outcome = self.state.apply(command).map_err(StartError::new)?;
        self.applied += 1;
        let put = Op::Put {
            stream: METADATA_STREAM,
            seq: Seq(self.applied),
            meta: RecordMeta::default(),
            payload,
            class: PutClass::Reserved,
        };
        self.journal.submit(vec![put]);
        self.save(&outcome)
    }
}

/// Returns the command that creates the default virtual host and user on the first boot.
pub(super) fn bootstrap_command(config: &Config) -> Command {
    let defaults = &config.first_boot;
    let password = defaults.password.as_bytes();
    let user = defaults.user.as_deref().map(|name| DefaultUser {
        name: name.into(),
        password_hash: password::hash(HashingAlgorithm::Sha256, rand::random(), password),
        tags: vec!["administrator".to_owned()],
    });
    let internal_cluster_id = Some(format!("leveret-cluster-id-{:032x}", rand::random::<u128>()));
    let vhost = defaults.vhost.as_str().into();
    Command::Bootstrap(Bootstrap { vhost, user, internal_cluster_id })
}
