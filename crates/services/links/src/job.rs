//! Lists the work that the definitions in the metadata imply. Pure.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use admin_api::links::federation::{self, FederationLink, Footprint};
use admin_api::links::{self, ExchangeQueue, LinkKind, SHOVEL, lock_of, redacted_definition};
use gateway::SHOVEL_NAME_PREFIX;
use metadata::boot::INTERNAL_CLUSTER_ID;
use metadata::objects::Name;
use metadata::objects::parameter::{Parameter, RESTORE_PARAMETER};
use metadata::state::State;

use crate::static_shovel::name_own_queue;

/// Jobs by the ID of their lock.
pub(crate) type Jobs = BTreeMap<Name, Job>;

/// The task of one link. It restarts when its job changes.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Job {
    pub(crate) definition: Definition,
    pub(crate) duty: Duty,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Duty {
    Run,
    /// Only report why the link must not run.
    Refuse(String),
    /// The definition is gone. Remove the queue that the link has declared.
    CleanUp,
}

/// Displays as the link is called in logs, such as `shovel 'orders'`.
#[derive(Debug, Clone)]
pub(crate) enum Definition {
    /// A dynamic or a static one.
    Shovel(Arc<Parameter>),
    Federation(Arc<FederationLink>),
}

/// Compares by value too, because installing a metadata snapshot replaces every object.
impl PartialEq for Definition {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Shovel(a), Self::Shovel(b)) => Arc::ptr_eq(a, b) || a == b,
            (Self::Federation(a), Self::Federation(b)) => Arc::ptr_eq(a, b) || a == b,
            _ => false,
        }
    }
}

impl fmt::Display for Definition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Shovel(shovel) => write!(f, "{} '{}'", shovel.component, shovel.name),
            Self::Federation(link) => {
                write!(f, "federation link {:.8} of {} '{}'", link.id(), link.kind, link.name)
            }
        }
    }
}

impl Definition {
    pub(crate) fn shovel(&self) -> Option<&Arc<Parameter>> {
        if let Self::Shovel(shovel) = self { Some(shovel) } else { None }
    }

    pub(crate) fn vhost(&self) -> &Name {
        match self {
            Self::Shovel(shovel) => &shovel.vhost,
            Self::Federation(link) => link.vhost(),
        }
    }

    pub(crate) fn lock_id(&self) -> Name {
        match self {
            Self::Shovel(shovel) => lock_of(shovel),
            Self::Federation(link) => link.lock_id(),
        }
    }

    /// Also the name of the user of an unrestricted link.
    pub(crate) fn feature(&self) -> &'static str {
        match self {
            Self::Shovel(_) => "shovel",
            Self::Federation(_) => "federation",
        }
    }

    /// The name and the kind in the link's status.
    pub(crate) fn identity(&self) -> (String, LinkKind) {
        match self {
            Self::Shovel(it) if &*it.component == SHOVEL => (it.name.to_string(), LinkKind::Shovel),
            Self::Shovel(it) => {
                (it.name.to_string(), LinkKind::StaticShovel(redacted_definition(it)))
            }
            Self::Federation(link) => {
                let (object, upstream) =
                    (link.name.to_string(), link.upstream.definition.name.to_string());
                (link.id(), LinkKind::Federation { kind: link.kind, object, upstream })
            }
        }
    }

    /// The name under which another broker lists the link.
    pub(crate) fn connection_name(&self) -> String {
        match self {
            Self::Shovel(shovel) => format!("{SHOVEL_NAME_PREFIX}{}", shovel.name),
            Self::Federation(link) => {
                let FederationLink { kind, name, cluster_name, .. } = &**link;
                format!("Federation link ({kind}: {name}, downstream: {cluster_name})")
            }
        }
    }
}

/// The jobs of the federation links. This visits every object with a policy, so its result is kept.
pub(crate) fn federation(state: &State, cluster_name: &str, limit: Option<u64>) -> Jobs {
    let links =
        state.vhosts().flat_map(|it| federation::assess(state, &it.name, cluster_name, limit));
    let jobs = links.map(|(link, refusal)| {
        let (id, duty) = (link.lock_id(), refusal.map_or(Duty::Run, Duty::Refuse));
        (id, Job { definition: Definition::Federation(Arc::new(link)), duty })
    });
    // A policy can match any number of queues. A refused link needs a task only to keep its footprint.
    jobs.filter(|(id, job)| job.duty == Duty::Run || state.lock(id).is_some()).collect()
}

/// The jobs of the static shovels.
pub(crate) fn configured(shovels: &[Parameter], state: &State) -> Jobs {
    let cluster = state.global_parameter(INTERNAL_CLUSTER_ID).map_or_default(|it| it.value.clone());
    let named = shovels.iter().map(|it| name_own_queue(it, &cluster));
    named
        .map(|it| {
            (lock_of(&it), Job { definition: Definition::Shovel(it.into()), duty: Duty::Run })
        })
        .collect()
}

/// Adds the shovels of `state` to `jobs`, and the links that have left something behind.
pub(crate) fn complete(mut jobs: Jobs, state: &State, limit: Option<u64>) -> Jobs {
    let mut refusals = links::refusals(state, limit);
    let parameters = state.vhosts().flat_map(|vhost| state.parameters(&vhost.name));
    for shovel in parameters.filter(|parameter| &*parameter.component == SHOVEL) {
        let refusal = refusals.remove(&(Name::clone(&shovel.vhost), Name::clone(&shovel.name)));
        let duty = refusal.map_or(Duty::Run, Duty::Refuse);
        jobs.insert(
            lock_of(shovel),
            Job { definition: Definition::Shovel(Arc::clone(shovel)), duty },
        );
    }
    // A repeated restore deletes its definitions only to create them again.
    for lock in state.locks().filter(|_| state.global_parameter(RESTORE_PARAMETER).is_none()) {
        let shovel =
            || ExchangeQueue::from_lock(lock).map(|it| Definition::Shovel(Arc::new(it.shovel)));
        let link =
            || Footprint::from_lock(lock).map(|it| Definition::Federation(Arc::new(it.link)));
        if !jobs.contains_key(&lock.id)
            && let Some(definition) = shovel().or_else(link)
        {
            jobs.insert(Name::clone(&lock.id), Job { definition, duty: Duty::CleanUp });
        }
    }
    jobs
}
