//! Derives the metadata commands that recreate the definitions of a backup in another deployment.

use std::collections::{BTreeMap, BTreeSet};

use admin_api::browse::RESTORE_PARAMETER;
use admin_api::shared_subscriptions::is_transient_membership;
use amq_protocol_types::AMQPValue;
use metadata::boot::INTERNAL_CLUSTER_ID;
use metadata::command::{
    Command, DeclareExchange, DeclareQueue, InitialMembers, JournalChange, PutNode,
};
use metadata::object_name::ObjectName;
use metadata::objects::Name;
use metadata::objects::binding::Destination;
use metadata::objects::exchange::is_predeclared;
use metadata::objects::node::NodeRole;
use metadata::objects::policy::{ApplyTo, Policy};
use metadata::objects::queue::Queue;
use metadata::objects::vhost::Vhost;
use metadata::state::State;
use metadata::{copies, deduplication, scheduling};
use serde_json::{Map, json};

use super::{is_saved, shovels};
use crate::exit::{CommandError, Result};

/// The commands of a restore, in order.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// Applied before the messages.
    pub(super) objects: Vec<Command>,
    /// Applied after the messages, so that applications cannot log in to a partial restore.
    pub(super) access: Vec<Command>,
    /// The operator's own user, then the shovels. Sent as one request, because it may invalidate
    /// the credentials in use.
    pub(super) finish: Vec<Command>,
    pub(super) warnings: Vec<String>,
    /// The definitions after the restore. The IDs of queues are those of neither deployment.
    pub(super) result: State,
}

impl Plan {
    /// Plans a restore into an empty node, to check what does not depend on the target.
    pub(super) fn without_target(source: &State, skip: &[String]) -> Result<Self> {
        let node = Command::PutNode(PutNode {
            id: 1,
            name: "target".into(),
            address: String::new(),
            role: NodeRole::Full,
            boot: 1,
            boot_nonces: Vec::new(),
            boot_ends: Vec::new(),
            zone: None,
            max_version: None,
        });
        let mut target = State::new();
        target.apply(node).expect("an empty state accepts a node");
        Self::new(source, &target, "", skip)
    }

    /// Plans a restore by `operator` without the objects named in `skip`, and checks that a copy of
    /// `target` accepts every command.
    pub(super) fn new(
        source: &State,
        target: &State,
        operator: &str,
        skip: &[String],
    ) -> Result<Self> {
        let mut plan = Self::default();
        plan.add_shovel_deletions(source, target);
        for vhost in source.vhosts().filter(|vhost| target.vhost(&vhost.name).is_some()) {
            plan.clear_vhost(source, target, &vhost.name);
        }
        // A skipped queue may belong to a client. Other remains of a restore are always removed.
        let mut deletions = std::mem::take(&mut plan.objects);
        let is_skipped_queue = |command: &mut Command| {
            matches!(command, Command::DeleteQueue { .. } | Command::DeleteExchange { .. })
                && required_objects(command).iter().any(|name| skip.contains(name))
        };
        for object in deletions.extract_if(.., is_skipped_queue).map(|it| it.object_name()) {
            plan.warnings.push(format!("{object} is skipped and kept; delete it if not needed"));
        }
        plan.add_journals(source, target)?;
        for vhost in source.vhosts() {
            // The target assigns the incarnation, whose digits would count towards the size limit.
            plan.objects.push(Command::PutVhost(Vhost { incarnation: 0, ..(**vhost).clone() }));
            plan.add_queues(source, &vhost.name);
            plan.add_routing(source, &vhost.name);
        }
        let parameters =
            source.global_parameters().filter(|parameter| &*parameter.name != INTERNAL_CLUSTER_ID);
        plan.objects
            .extend(parameters.map(|parameter| Command::PutGlobalParameter((**parameter).clone())));
        plan.add_users(source, target, operator);
        // A link starts at once, so it needs the messages and the users to be in place.
        for shovel in source.vhosts().flat_map(|vhost| source.parameters(&vhost.name)) {
            plan.finish.push(shovels::restore(source, shovel, &mut plan.warnings));
        }

        plan.remove_skipped(skip)?;
        plan.objects.splice(..0, deletions);

        plan.result = target.clone();
        for command in plan.objects.iter().chain(&plan.access).chain(&plan.finish) {
            let applied = command.encode_checked().and_then(|_| plan.result.apply(command.clone()));
            applied.map_err(|error| {
                let (object, reason) = (command.object_name(), error.text);
                CommandError::data(format!(
                    "{object} cannot be restored: {reason}. Use --skip to restore the rest"
                ))
            })?;
        }
        plan.finish.push(Command::DeleteGlobalParameter { name: RESTORE_PARAMETER.into() });
        Ok(plan)
    }

    /// Removes the commands that need an object in `skip`. Fails for a name that matches nothing.
    fn remove_skipped(&mut self, skip: &[String]) -> Result<()> {
        let mut unmatched: BTreeSet<&String> = skip.iter().collect();
        for stage in [&mut self.objects, &mut self.access, &mut self.finish] {
            stage.retain(|command| {
                let names = required_objects(command);
                unmatched.retain(|name| !names.contains(*name));
                !names.iter().any(|name| skip.contains(name))
            });
        }
        let Some(name) = unmatched.first() else { return Ok(()) };
        Err(CommandError::data(format!(
            "--skip \"{name}\" matches no object; write it as in \"queue 'NAME' in vhost 'VHOST'\""
        )))
    }

    /// Removes the shovels and upstreams of an interrupted restore, whose links would consume the restored
    /// messages.
    fn add_shovel_deletions(&mut self, source: &State, target: &State) {
        for shovel in target.vhosts().flat_map(|vhost| target.parameters(&vhost.name)) {
            if source.parameter(&shovel.component, &shovel.vhost, &shovel.name).is_some() {
                self.objects.push(Command::DeleteParameter {
                    component: shovel.component.clone(),
                    vhost: shovel.vhost.clone(),
                    name: shovel.name.clone(),
                });
            }
        }
    }

    /// Spreads the named journals that the target lacks over its nodes.
    fn add_journals(&mut self, source: &State, target: &State) -> Result<()> {
        let nodes = target.nodes().filter(|node| node.accepts_new_queues());
        let nodes: Vec<u64> = nodes.map(|node| node.id.0).collect();
        let missing = source.journals().filter(|journal| target.journal(&journal.name).is_none());
        for (index, journal) in missing.enumerate() {
            let name = journal.name.clone();
            let mut candidates = nodes.iter().copied().cycle().skip(index).take(nodes.len());
            let node = candidates.next().ok_or_else(|| {
                CommandError::data(format!("no node of the target can host journal '{name}'"))
            })?;
            let is_pair = journal.nodes().count() > 1;
            let backup = candidates.next().filter(|_| is_pair);
            if is_pair && backup.is_none() {
                self.warnings.push(format!(
                    "journal '{name}' will have no backup node, because only one node can host it"
                ));
            }
            self.objects.push(Command::ChangeJournal(JournalChange::Create {
                name,
                uid: format!("{:032x}", rand::random::<u128>()).into(),
                node,
                backup: backup.unwrap_or(0),
                incarnation: rand::random(),
            }));
        }
        Ok(())
    }

    /// Removes the queues of an interrupted restore, and the settings that affect declarations.
    fn clear_vhost(&mut self, source: &State, target: &State, vhost: &Name) {
        // Before the first run, a store has only messages that the backup lacks.
        let is_restart = target.global_parameter(RESTORE_PARAMETER).is_some();
        for queue in target.queues(vhost).filter(|it| is_restart || !it.is_set_aside_store()) {
            if source.queue(vhost, &queue.name).is_some_and(|queue| queue.durable) {
                let vhost = vhost.clone();
                self.objects.push(match queue.delayed_exchange.clone() {
                    Some(name) => Command::DeleteExchange { vhost, name, if_unused: false },
                    None => Command::DeleteQueue {
                        vhost,
                        name: queue.name.clone(),
                        id: None,
                        term: None,
                    },
                });
            }
        }
        for policy in target.policies(vhost) {
            let (vhost, name) = (vhost.clone(), policy.name.clone());
            self.objects.push(Command::DeletePolicy { vhost, name });
        }
        for policy in target.operator_policies(vhost) {
            let (vhost, name) = (vhost.clone(), policy.name.clone());
            self.objects.push(Command::DeleteOperatorPolicy { vhost, name });
        }
        self.objects.push(Command::DeleteVhostLimit { vhost: vhost.clone(), limit: None });
    }

    /// Where a queue is stored depends on the policies at the time of its declaration, which may have
    /// changed since. A temporary policy selects the same journal or number of copies without changing
    /// the queue's arguments, and spreads the queues over the nodes.
    fn add_queues(&mut self, source: &State, vhost: &Name) {
        let mut by_storage: BTreeMap<(Option<&str>, Option<u64>), Vec<Command>> = BTreeMap::new();
        // The declaration of a delayed exchange creates its delay queue.
        let declared = source.queues(vhost).filter(|queue| queue.delayed_exchange.is_none());
        for queue in declared.filter(|queue| is_saved(source, queue)) {
            let policy = source.effective_queue(queue).effective_policy_definition;
            let count =
                policy.contains_key(copies::MODE_KEY).then(|| source.target_copies(queue, 1));
            let commands = by_storage.entry((queue.journal.as_deref(), count)).or_default();
            commands.extend(recreate_queue(queue));
        }
        for ((journal, count), declarations) in by_storage {
            let (key, value) =
                journal.map_or(("queue-leader-locator", "balanced"), |name| ("x-journal", name));
            let mut definition = Map::from_iter([(key.to_owned(), json!(value))]);
            if let Some(count) = count {
                definition.insert(copies::MODE_KEY.into(), json!("exactly"));
                definition.insert(copies::PARAMS_KEY.into(), json!(count));
            }
            let name = Name::from(RESTORE_PARAMETER);
            self.objects.push(Command::PutPolicy(Policy {
                vhost: vhost.clone(),
                name: name.clone(),
                pattern: ".*".into(),
                apply_to: ApplyTo::Queues,
                definition,
                priority: 0,
                owner: None,
            }));
            self.objects.extend(declarations);
            self.objects.push(Command::DeletePolicy { vhost: vhost.clone(), name });
        }
    }

    /// Adds the exchanges, bindings, policies and limits of a vhost.
    fn add_routing(&mut self, source: &State, vhost: &Name) {
        let commands = &mut self.objects;
        for exchange in source.exchanges(vhost).filter(|exchange| !is_predeclared(&exchange.name)) {
            commands.push(Command::DeclareExchange(DeclareExchange {
                vhost: vhost.clone(),
                name: exchange.name.clone(),
                kind: exchange.kind.as_str().into(),
                durable: exchange.durable,
                auto_delete: exchange.auto_delete,
                internal: exchange.internal,
                arguments: exchange.arguments.clone(),
                user: exchange.user_who_performed_action.clone(),
                members: InitialMembers::default(),
            }));
        }
        let bindings = source.bindings(vhost).filter(|binding| match &binding.destination {
            Destination::Queue(name) => {
                source.queue(vhost, name).is_some_and(|queue| queue.durable)
                    && !is_transient_membership(source, binding)
            }
            Destination::Exchange(_) => true,
        });
        commands.extend(bindings.map(|binding| Command::Bind((**binding).clone())));
        commands.extend(source.policies(vhost).cloned().map(Command::PutPolicy));
        commands.extend(source.operator_policies(vhost).cloned().map(Command::PutOperatorPolicy));
        for (limit, value) in source.vhost_limits(vhost) {
            commands.push(Command::PutVhostLimit { vhost: vhost.clone(), limit, value });
        }
    }

    fn add_users(&mut self, source: &State, target: &State, operator: &str) {
        for user in source.users() {
            let stage = if &*user.name == operator { &mut self.finish } else { &mut self.access };
            stage.push(Command::PutUser((**user).clone()));
            for (limit, value) in source.user_limits(&user.name) {
                stage.push(Command::PutUserLimit { user: user.name.clone(), limit, value });
            }
        }
        for vhost in source.vhosts() {
            for permission in source.topic_permissions(&vhost.name) {
                self.access.push(Command::PutTopicPermission((**permission).clone()));
            }
        }
        for user in target.users() {
            let name = &user.name;
            self.warnings.push(if source.user(name).is_some() {
                format!("user '{name}' will get the password and tags from the backup")
            } else {
                format!("user '{name}' is not in the backup and is kept; delete it if not needed")
            });
            for vhost in source.vhosts().map(|vhost| &vhost.name) {
                // Otherwise the default user would regain access that was revoked in the source.
                if source.user(name).is_some()
                    && source.permission(vhost, name).is_none()
                    && target.permission(vhost, name).is_some()
                {
                    let (vhost, user) = (vhost.clone(), name.clone());
                    self.access.push(Command::DeletePermission { vhost, user });
                }
            }
        }
        // Commands commit separately, so access is granted only after its restrictions.
        for vhost in source.vhosts() {
            self.access
                .extend(source.permissions(&vhost.name).cloned().map(Command::PutPermission));
        }
    }
}

/// Names the object of a command and the objects without which it cannot exist.
fn required_objects(command: &Command) -> Vec<String> {
    let object = command.object_name();
    let vhost = object.vhost.clone();
    let mut objects = vec![object];
    objects.extend(vhost.iter().map(|name| ObjectName::new("vhost", name, None)));
    let user = |name: &Name| ObjectName::new("user", name, None);
    // Errors about the messages of a delayed exchange name its queue.
    let exchange = |name: &Name| {
        [("exchange", name), ("queue", &Queue::delay_queue_name(name))]
            .map(|(kind, name)| ObjectName::new(kind, name, vhost.as_ref()))
    };
    match command {
        Command::DeclareExchange(declare) => objects.extend(exchange(&declare.name)),
        Command::DeleteExchange { name, .. } => objects.extend(exchange(name)),
        Command::Bind(binding) => {
            objects.extend(exchange(&binding.source));
            let member = binding.member_queue();
            objects.extend(member.map(|name| ObjectName::new("queue", &name, vhost.as_ref())));
            match &binding.destination {
                Destination::Exchange(name) => objects.extend(exchange(name)),
                Destination::Queue(name) => {
                    objects.push(ObjectName::new("queue", name, vhost.as_ref()));
                }
            }
        }
        Command::PutPermission(put) => objects.push(user(&put.user)),
        Command::PutTopicPermission(put) => objects.push(user(&put.user)),
        Command::PutUserLimit { user: name, .. } => objects.push(user(name)),
        Command::PutParameter(shovel) => objects.extend(shovels::required_objects(shovel)),
        _ => {}
    }
    objects.iter().map(ToString::to_string).collect()
}

/// Adds a queue that was declared during a backup to its `definitions`, unless they have that name.
pub(super) fn add_new_queue(definitions: &mut State, queue: &Queue) -> Result<()> {
    if definitions.queue(&queue.vhost, &queue.name).is_none() {
        definitions.apply(declare_queue(queue)).map_err(|error| CommandError::data(error.text))?;
    }
    Ok(())
}

/// Declares a queue, and repeats what operators have done to it.
pub(super) fn recreate_queue(queue: &Queue) -> Vec<Command> {
    let (vhost, name, paused) = (|| queue.vhost.clone(), || queue.name.clone(), true);
    let mut commands = vec![declare_queue(queue)];
    if queue.is_paused {
        commands.push(Command::SetQueuePaused { vhost: vhost(), name: name(), paused });
    }
    if !queue.overrides.is_empty() {
        let changes = queue.overrides.clone();
        commands.push(Command::ChangeQueue { vhost: vhost(), name: name(), changes });
    }
    let pause = |group| Command::SetGroupPaused { vhost: vhost(), name: name(), group, paused };
    commands.extend(queue.paused_groups.iter().cloned().map(pause));
    commands
}

fn declare_queue(queue: &Queue) -> Command {
    let arguments = deduplication::without_invalid_arguments(&queue.arguments, queue.kind);
    let mut arguments = scheduling::without_invalid_arguments(&arguments, queue.kind);
    arguments.insert("x-queue-type".into(), AMQPValue::LongString(queue.kind.as_str().into()));
    let user = queue.user_who_performed_action.clone();
    // The node chooses the placement, with as many members as the target allows.
    Command::DeclareQueue(DeclareQueue {
        auto_delete: queue.auto_delete,
        ..DeclareQueue::privileged(queue.vhost.clone(), queue.name.clone(), arguments, user)
    })
}
